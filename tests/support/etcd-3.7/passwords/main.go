// Sends one load of benchmarks/logins.py with etcd's Go client: `passwords FLAGS ENDPOINT...`.
//
// It creates the users, enables authentication, and finally prints its result as JSON. The load
// `restart` first prints an empty line when all clients are served, and runs until standard input is closed.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	password     = "secret"
	callTimeout  = 5 * time.Second
	callInterval = 3 * time.Second
	retryPause   = 200 * time.Millisecond
	leaseTTL     = 15 // seconds
	setUpWorkers = 8
	loginWorkers = 8 // of the client that logs in for every request
)

var (
	loadName    = flag.String("load", "", "start, restart or each")
	clientCount = flag.Int("clients", 1, "how many clients")
	userCount   = flag.Int("users", 1, "how many users they have")
	limit       = flag.Duration("limit", 30*time.Second, "the longest wait that is measured")
	duration    = flag.Duration("duration", time.Second, "of the load `each`")
	certFile    = flag.String("cert", "", "the client's certificate")
	keyFile     = flag.String("key", "", "its key")
	caFile      = flag.String("cacert", "", "the members' CA")

	background = context.Background()
)

type figures map[string]float64

func main() {
	flag.Parse()
	admin := must(connect(clientv3.Config{}))
	enableAuth(admin)
	loads := map[string]func(*clientv3.Client) figures{"start": coldStart, "restart": restart, "each": logInForEach}
	check(json.NewEncoder(os.Stdout).Encode(loads[*loadName](admin)))
}

func enableAuth(admin *clientv3.Client) {
	must(admin.RoleAdd(background, "app"))
	must(admin.RoleGrantPermission(background, "app", "/", "0", clientv3.PermissionType(clientv3.PermReadWrite)))
	inParallel(*userCount, setUpWorkers, func(number int) {
		must(admin.UserAdd(background, userOf(number), password))
		must(admin.UserGrantRole(background, userOf(number), "app"))
	})
	must(admin.UserAdd(background, "root", password))
	must(admin.UserGrantRole(background, "root", "root"))
	must(admin.AuthEnable(background))
}

// coldStart starts all clients at once, and measures the time until each has a key with a renewed lease.
func coldStart(*clientv3.Client) figures {
	began := time.Now()
	done := make(chan struct{})
	go func() {
		defer close(done)
		inParallel(*clientCount, *clientCount, func(number int) {
			var client *clientv3.Client
			retry(func(context.Context) (err error) {
				client, err = connect(clientv3.Config{Username: userOf(number), Password: password})
				return err
			})
			register(client, number)
		})
	}()
	select {
	case <-done:
	case <-time.After(*limit):
	}
	return figures{"start": min(time.Since(began), *limit).Seconds()}
}

// restart keeps the clients busy while the caller restarts the members.
func restart(admin *clientv3.Client) figures {
	// The clients begin with a token of their user, because etcd needs minutes for their first logins.
	tokens := make([]string, *userCount)
	inParallel(*userCount, setUpWorkers, func(number int) {
		tokens[number] = must(admin.Authenticate(background, userOf(number), password)).Token
	})
	var failedCalls, lostLeases atomic.Int64
	var isOver atomic.Bool
	var running sync.WaitGroup
	longestWaits := make([]time.Duration, *clientCount)
	inParallel(*clientCount, setUpWorkers, func(number int) {
		client := must(connect(clientv3.Config{Token: tokens[number%*userCount]}))
		renewals := register(client, number)
		client.Token, client.Username, client.Password = "", userOf(number), password
		go func() {
			for range renewals {
			}
			lostLeases.Add(1)
		}()
		running.Go(func() {
			time.Sleep(rand.N(callInterval))
			for count := 0; !isOver.Load(); count++ {
				began := time.Now()
				for time.Since(began) < *limit {
					err := attempt(getOrPut(client, number, count))
					if err == nil {
						break
					}
					fmt.Fprintln(os.Stderr, err)
					failedCalls.Add(1)
					time.Sleep(retryPause)
				}
				longestWaits[number] = max(longestWaits[number], time.Since(began))
				time.Sleep(callInterval - time.Since(began))
			}
		})
	})
	fmt.Println()
	must(io.ReadAll(os.Stdin))
	isOver.Store(true)
	running.Wait()
	return figures{
		"wait":   min(slices.Max(longestWaits), *limit).Seconds(),
		"failed": float64(failedCalls.Load()),
		"lost":   float64(lostLeases.Load()),
	}
}

// logInForEach logs in before each put, beside another user who sends one put after the other.
func logInForEach(*clientv3.Client) figures {
	client := must(connect(clientv3.Config{Username: userOf(0), Password: password}))
	bystander := must(connect(clientv3.Config{Username: userOf(1), Password: password}))
	began := time.Now()
	var puts atomic.Int64
	var running sync.WaitGroup
	for range loginWorkers {
		running.Go(func() {
			for time.Since(began) < *duration {
				must(client.Authenticate(background, userOf(0), password))
				must(client.Put(background, "/each", "value"))
				puts.Add(1)
			}
		})
	}
	var latencies []float64
	for time.Since(began) < *duration {
		sent := time.Now()
		must(bystander.Put(background, "/bystander", "value"))
		latencies = append(latencies, 1e3*time.Since(sent).Seconds())
		time.Sleep(10 * time.Millisecond)
	}
	running.Wait()
	slices.Sort(latencies)
	return figures{
		"rate": float64(puts.Load()) / time.Since(began).Seconds(),
		"p50":  latencies[len(latencies)/2],
		"p99":  latencies[len(latencies)*99/100],
	}
}

// register puts a key with a lease, and returns the lease's renewals after the first has arrived.
func register(client *clientv3.Client, number int) (renewals <-chan *clientv3.LeaseKeepAliveResponse) {
	retry(func(ctx context.Context) error {
		lease, err := client.Grant(ctx, leaseTTL)
		if err != nil {
			return err
		}
		if _, err = client.Put(ctx, fmt.Sprint("/alive/", number), "", clientv3.WithLease(lease.ID)); err != nil {
			return err
		}
		if renewals, err = client.KeepAlive(background, lease.ID); err == nil && <-renewals == nil {
			return context.DeadlineExceeded
		}
		return err
	})
	return renewals
}

func getOrPut(client *clientv3.Client, number, count int) func(context.Context) error {
	key := fmt.Sprint("/state/", number)
	operations := []clientv3.Op{clientv3.OpGet(key), clientv3.OpPut(key, "value")}
	return func(ctx context.Context) error {
		_, err := client.Do(ctx, operations[(number+count)%2])
		return err
	}
}

func attempt(call func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(background, callTimeout)
	defer cancel()
	return call(ctx)
}

func retry(call func(context.Context) error) {
	for attempt(call) != nil {
		time.Sleep(retryPause)
	}
}

// inParallel calls `work` with each number below `count`, in as many goroutines as `workers`.
func inParallel(count, workers int, work func(int)) {
	var running sync.WaitGroup
	for first := range workers {
		running.Go(func() {
			for number := first; number < count; number += workers {
				work(number)
			}
		})
	}
	running.Wait()
}

func userOf(number int) string {
	return fmt.Sprint("user", number%*userCount)
}

func connect(config clientv3.Config) (*clientv3.Client, error) {
	files := transport.TLSInfo{CertFile: *certFile, KeyFile: *keyFile, TrustedCAFile: *caFile}
	config.TLS = must(files.ClientConfig())
	config.Endpoints = flag.Args()
	config.DialTimeout = callTimeout
	config.Logger = zap.NewNop()
	return clientv3.New(config)
}

func must[T any](result T, err error) T {
	check(err)
	return result
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
