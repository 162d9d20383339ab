package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"io"
	"os"
	"os/exec"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	probeVariable   = "LOAD_PROBES"
	probeInterval   = 200 * time.Millisecond
	probeTimeout    = 40 * time.Second
	largeEventBytes = 300_000
)

var longestWaitsS = map[string]float64{} // guarded by mutex

// startProbes runs the probes in a process of their own, because the workload's goroutines would
// delay them by seconds. Their errors and waits become this process's.
func startProbes() (stop func()) {
	probes := exec.Command(os.Args[0], os.Args[1:]...)
	probes.Env = append(os.Environ(), probeVariable+"=1")
	probes.Stderr = os.Stderr
	probes.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	input, inputErr := probes.StdinPipe()
	output, outputErr := probes.StdoutPipe()
	if err := errors.Join(inputErr, outputErr, probes.Start()); err != nil {
		panic(err)
	}
	started := make(chan struct{})
	var running sync.WaitGroup
	running.Go(func() {
		var found results
		lines := bufio.NewScanner(output)
		if lines.Scan() && lines.Text() == "probing" {
			close(started)
			lines.Scan()
		}
		if err := errors.Join(json.Unmarshal(lines.Bytes(), &found), probes.Wait()); err != nil {
			panic(err)
		}
		mutex.Lock()
		longestWaitsS = found.WaitsS
		mutex.Unlock()
		for message := range found.Errors {
			record("healthy client", errors.New(message))
		}
	})
	<-started // or else their error ends the run
	return func() {
		io.WriteString(input, "\n")
		running.Wait()
	}
}

// runProbes measures how long a healthy client of each protocol waits, until it reads a line.
func runProbes() {
	user := ""
	if work.Logins > 0 {
		user = "root"
	}
	protocols := []string{"grpc", "json", "websocket"}
	if work.ParallelLists > 0 { // a TLS fleet, for which etcd serves JSON on another port
		protocols = []string{"grpc"}
	} else if tlsConfig != nil {
		protocols = []string{"grpc", "json-http2"}
	}
	var isLastRound atomic.Bool
	var probes sync.WaitGroup
	repeat := func(round func()) {
		probes.Go(func() {
			for !isLastRound.Load() {
				round()
				time.Sleep(probeInterval)
			}
			round()
		})
	}
	var watchers []probe
	for _, protocol := range protocols {
		p := probe{protocol: protocol, client: newNetwork().connect(user, protocol)}
		p.events = p.client.Watch(ctx, p.key())
		watchers = append(watchers, p)
		lease, err := p.client.Grant(ctx, 10)
		must("grant", err)
		repeat(func() { p.putAndAwaitEvent(100, p.measure) })
		repeat(func() {
			p.measure("renewal", func(ctx context.Context) error { return errOf(p.client.KeepAliveOnce(ctx, lease.ID)) })
		})
		repeat(func() {
			network := newNetwork()
			defer network.disconnect()
			p.measure("connection", func(ctx context.Context) error { // without waiting for other calls
				return errOf(network.connect(user, protocol).Get(ctx, "none", clientv3.WithSerializable()))
			})
		})
	}
	notifyRunner("probing")
	isLastRound.Store(true)
	probes.Wait()
	for _, p := range watchers { // a large event may wait for memory until stalled clients are closed
		probes.Go(func() { p.putAndAwaitEvent(largeEventBytes, p.require) })
	}
	probes.Wait()
	exit()
}

// probe is a healthy client that watches a key of its own.
type probe struct {
	protocol string
	client   *clientv3.Client
	events   clientv3.WatchChan
}

type step = func(context.Context) error

func (p probe) key() string { return "probe/" + p.protocol }

func (p probe) putAndAwaitEvent(valueBytes int, run func(string, step)) {
	value := randomValue(valueBytes)
	run("call", func(ctx context.Context) error { return errOf(p.client.Put(ctx, p.key(), value)) })
	run("event", func(ctx context.Context) error {
		select {
		case response := <-p.events:
			if len(response.Events) != 1 || string(response.Events[0].Kv.Value) != value {
				return errors.New("skipped or repeated an event")
			}
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	})
	run("call", func(ctx context.Context) error { return errOf(p.client.Get(ctx, p.key())) })
}

// require exits unless a step succeeds within the timeout.
func (p probe) require(name string, run step) {
	limited, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	err := run(limited)
	if limited.Err() != nil {
		err = errors.New("timed out")
	}
	must(p.protocol+" "+name, err)
}

// measure also records the time that the step takes.
func (p probe) measure(name string, run step) {
	started := time.Now()
	p.require(name, run)
	mutex.Lock()
	defer mutex.Unlock()
	longestWaitsS[name] = max(longestWaitsS[name], time.Since(started).Seconds())
}
