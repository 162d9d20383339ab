// Sends one load of benchmarks/everyday.py with etcd's Go client: `everyday FLAGS LEADER FOLLOWER...`.
//
// It prints an empty line when the measurement begins, and its result as JSON when it ends. Then it keeps
// its connections until standard input is closed. It exits with status 1 if any call fails.
package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
)

const (
	callers     = 200 // of a saturating load
	callTimeout = 34 * time.Second
)

var (
	loadName = flag.String("load", "", "a key of `loads`")
	rate     = flag.Float64("rate", 0, "calls per second, as a Poisson process; 0 saturates the members")
	duration = flag.Duration("duration", time.Second, "of the measurement, after a fifth as much warm-up")
	keyCount = flag.Int("keys", 0, "how many revisions each compaction removes")
	certFile = flag.String("cert", "", "the client's certificate")
	keyFile  = flag.String("key", "", "its key")
	caFile   = flag.String("cacert", "", "the members' CA")
)

// call sends one request and waits for its outcome.
type call func(context.Context)

func main() {
	flag.Parse()
	client := connect(flag.Args()...)
	var latencies []time.Duration
	send := loads[*loadName](client)
	run(send, func() { time.Sleep(*duration / 5) })
	fmt.Println()
	began := time.Now()
	if *loadName == "compaction" {
		latencies = duringCompactions(client, send)
	} else {
		latencies = run(send, func() { time.Sleep(*duration) })
	}
	seconds := time.Since(began).Seconds()
	awaitWatchers()
	slices.Sort(latencies)
	count := len(latencies)
	ms := func(rank int) float64 { return 1e3 * latencies[rank].Seconds() }
	fmt.Printf(`{"calls": %d, "seconds": %f, "p50_ms": %f, "p99_ms": %f, "max_ms": %f}`+"\n",
		count, seconds, ms(count/2), ms(count*99/100), ms(count-1))
	must(io.ReadAll(os.Stdin))
}

// run sends calls until `during` returns, and returns their latencies.
func run(send call, during func()) []time.Duration {
	var mutex sync.Mutex
	var latencies []time.Duration
	timed := func() {
		// As in kube-apiserver, each call has a deadline, and so a `grpc-timeout` header of its own.
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		defer cancel()
		began := time.Now()
		send(ctx)
		took := time.Since(began)
		mutex.Lock()
		defer mutex.Unlock()
		latencies = append(latencies, took)
	}
	running, stop := context.WithCancel(context.Background())
	var pending sync.WaitGroup
	if *rate > 0 {
		pending.Go(func() {
			for due := time.Now(); running.Err() == nil; sleepUntil(due) {
				pending.Go(timed)
				due = due.Add(time.Duration(rand.ExpFloat64() / *rate * float64(time.Second)))
			}
		})
	} else {
		for range callers {
			pending.Go(func() {
				for running.Err() == nil {
					timed()
				}
			})
		}
	}
	during()
	stop()
	pending.Wait()
	return latencies
}

// sleepUntil avoids time.Sleep, whose resolution of a millisecond would bunch the calls.
func sleepUntil(due time.Time) {
	for left := time.Until(due); left > 0; left = time.Until(due) {
		pause := syscall.NsecToTimespec(int64(left))
		_ = syscall.Nanosleep(&pause, nil) // the loop handles an interruption
	}
}

func connect(endpoints ...string) *kubernetes.Client {
	files := transport.TLSInfo{CertFile: *certFile, KeyFile: *keyFile, TrustedCAFile: *caFile}
	return must(kubernetes.New(clientv3.Config{Endpoints: endpoints, TLS: must(files.ClientConfig())}))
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
