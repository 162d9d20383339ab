// Runs one workload of tests/load with etcd's Go client: `load WORKLOAD_JSON ENDPOINT...`.
//
// When the runner must act, it prints the name of an event and waits for a line on standard input.
// Its last line is a JSON object that counts the errors by message, and has the probes' waits.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// work is documented in tests/load/workload.py.
var work struct {
	Protocol, Restart, Certificates                     string
	Shapes                                              []string
	Connections, Calls, ValueBytes, Keys, KeyBytes      int
	StoredBytes, Txns, TxnOps, Readers, ReaderBytesPerS int
	Watchers, WatchedKeys, Events, EventBytes           int
	Leases, Logins, ParallelLists, GrantSpreadMs        int
	Failure                                             *clientFailure
}

var (
	ctx     = context.Background() // calls have no deadline: watchProgress ends a run that is stuck
	clients []*clientv3.Client
)

func main() {
	must("workload", json.Unmarshal([]byte(os.Args[1]), &work))
	go watchProgress()
	loadCertificates()
	if os.Getenv(probeVariable) != "" {
		runProbes()
	}
	admin := connect("", 0)
	if work.Logins > 0 {
		must("setup", errors.Join(errOf(admin.UserAdd(ctx, "root", password)), errOf(admin.RoleAdd(ctx, "root")),
			errOf(admin.UserGrantRole(ctx, "root", "root")), errOf(admin.AuthEnable(ctx))))
		admin = connect("root", 0)
	}
	term := raftTerm(admin)
	clients = make([]*clientv3.Client, work.Connections)
	readers := make([]*clientv3.Client, work.Readers)
	each(len(clients), 16, func(i int) { clients[i] = connect(admin.Username, 0) })
	each(len(readers), 16, func(i int) { readers[i] = connect(admin.Username, work.ReaderBytesPerS) })

	// 1. Build the state that lasts: keys, leases and watchers.
	perTxn := max(1, min(128, 1<<20/(work.KeyBytes+work.StoredBytes)))
	each((work.Keys+perTxn-1)/perTxn, 8, func(i int) {
		batch := puts("data/", i*perTxn, min(perTxn, work.Keys-i*perTxn), work.StoredBytes)
		record("load", errOf(client(i).Txn(ctx).Then(batch...).Commit()))
	})
	var failure *fleet
	if work.Failure != nil {
		failure = newFleet(admin.Username)
	}
	var pending sync.WaitGroup
	firstGrant := time.Now()
	each(work.Leases, 256, func(i int) {
		time.Sleep(time.Duration(i*work.GrantSpreadMs/work.Leases)*time.Millisecond - time.Since(firstGrant))
		holdLease(i, &pending)
	})
	pending.Wait()
	each(work.Watchers, 256, func(i int) { watch(client(i), i%work.WatchedKeys, &pending) })
	isFleet := work.ParallelLists > 0
	if !isFleet {
		each(len(readers), 256, func(i int) { watch(readers[i], 0, &pending) })
	}
	normalLatency := measureLatency()
	notifyRunner("steady")

	// 2. Start everything else at once. Clients fail after a restart, which would disconnect them.
	if failure != nil && work.Restart == "none" {
		failure.fail(&pending)
	}
	burst := func(count int, call func(int)) { pending.Go(func() { each(count, count, call) }) }
	value := randomValue(work.ValueBytes)
	burst(work.Calls, func(i int) {
		record("put", errOf(client(i).Put(ctx, key("calls/", i), value)))
		record("get", errOf(client(i).Get(ctx, key("calls/", i))))
	})
	burst(work.Txns, transact)
	if isFleet { // no event is published before all have listed
		each(len(readers), work.ParallelLists, func(i int) {
			watch(readers[i], 0, &pending, clientv3.WithRev(list(readers[i])+1))
		})
	} else {
		burst(work.Readers, func(i int) { list(readers[i]) })
	}
	burst(work.Logins, func(i int) { record("login", errOf(client(i).Authenticate(ctx, "root", password))) })
	burst(work.WatchedKeys, func(i int) {
		for range work.Events - 1 {
			publish(i)
		}
	})
	if work.Restart != "none" {
		time.Sleep(100 * time.Millisecond) // so that calls are in flight
		checkTerm(admin, term)
		restartMember()
		term = raftTerm(admin)
		if failure != nil {
			failure.fail(&pending)
		}
	}

	// 3. Check that every watcher, every lease and the leader have lasted.
	each(work.WatchedKeys, 256, publish)
	pending.Wait()
	if failure != nil {
		failure.disconnect()
	}
	leased, err := admin.Get(ctx, "leased/", clientv3.WithPrefix(), clientv3.WithCountOnly())
	if record("count", err) && leased.Count < int64(work.Leases) {
		record("lease", errors.New("lost its key"))
	}
	checkTerm(admin, term)

	// 4. Check that latency and memory return to normal, while the clients stay connected.
	if !awaitLatency(normalLatency) {
		notifyRunner("slow")
	}
	notifyRunner("idle")
	exit()
}

// each makes `count` calls, at most `parallel` at a time, and waits for them.
func each(count, parallel int, call func(int)) {
	var workers sync.WaitGroup
	for first := range min(count, parallel) {
		workers.Go(func() {
			for i := first; i < count; i += parallel {
				call(i)
			}
		})
	}
	workers.Wait()
}

func client(i int) *clientv3.Client { return clients[i%len(clients)] }

func key(prefix string, i int) string {
	return fmt.Sprintf("%s%0*d", prefix, work.KeyBytes-len(prefix), i)
}

func randomValue(size int) string {
	value := make([]byte, size)
	rand.Read(value)
	return string(value)
}

func puts(prefix string, first, count, valueBytes int) (ops []clientv3.Op) {
	for i := range count {
		ops = append(ops, clientv3.OpPut(key(prefix, first+i), randomValue(valueBytes)))
	}
	return ops
}

// transact commits a Txn that puts keys, and does what its shape adds.
func transact(i int) {
	shape := work.Shapes[i%len(work.Shapes)]
	ops := puts("txns/", i*work.TxnOps, work.TxnOps, 32)
	var compares []clientv3.Cmp
	switch shape {
	case "create":
		for _, op := range ops {
			compares = append(compares, clientv3.Compare(clientv3.Version(string(op.KeyBytes())), "=", 0))
		}
	case "nested":
		ops = []clientv3.Op{clientv3.OpTxn(nil, ops, nil)}
	case "delete":
		ops = append(ops, clientv3.OpDelete(key("data/", i), clientv3.WithPrevKV()))
	case "guard":
		compares = append(compares, clientv3.Compare(clientv3.Version("data/"), ">", 0).WithPrefix())
	case "count", "page", "oldest":
		options := map[string][]clientv3.OpOption{
			"count":  {clientv3.WithCountOnly()},
			"page":   {clientv3.WithLimit(10)},
			"oldest": clientv3.WithFirstCreate(),
		}[shape]
		ops = append(ops, clientv3.OpPut("data/tail", ""), clientv3.OpGet("data/", append(options, clientv3.WithPrefix())...))
	}
	record("txn "+shape, errOf(client(i).Txn(ctx).If(compares...).Then(ops...).Commit()))
}

// holdLease grants a lease, attaches a key, and renews the lease until the program exits. It is
// pending until the first renewal, for which the client waits only 5 s: too short for a restart.
func holdLease(i int, pending *sync.WaitGroup) {
	ttl := int64(10)
	if work.Restart != "none" {
		ttl = 90 // the client gives a lease up if no member is reachable for the TTL
	}
	lease, err := client(i).Grant(ctx, ttl)
	if !record("grant", err) {
		return
	}
	renewals, err := client(i).KeepAlive(ctx, lease.ID)
	if record("keep-alive", err) {
		pending.Add(1)
		go func() {
			<-renewals
			pending.Done()
			for range renewals {
			}
			record("lease", errors.New("lost its keep-alive channel"))
		}()
	}
	record("put", errOf(client(i).Put(ctx, key("leased/", i), "", clientv3.WithLease(lease.ID))))
}

// list reads all stored keys, and returns the revision.
func list(client *clientv3.Client) int64 {
	response, err := client.Get(ctx, "data/", clientv3.WithPrefix())
	if !record("list", err) {
		return 0
	}
	return response.Header.Revision
}

func publish(i int) {
	record("put", errOf(client(i).Put(ctx, key("watched/", i), randomValue(work.EventBytes))))
}

func watch(client *clientv3.Client, i int, pending *sync.WaitGroup, options ...clientv3.OpOption) {
	follow(ctx, client, key("watched/", i), 0, work.Events, pending, options...)
}

// follow creates a watcher of a key's events after `version`. It is pending until it has received
// them in order up to `lastVersion`, or failed.
func follow(ctx context.Context, client *clientv3.Client, key string, version, lastVersion int, pending *sync.WaitGroup, options ...clientv3.OpOption) {
	responses := client.Watch(ctx, key, append(options, clientv3.WithCreatedNotify())...)
	pending.Add(1)
	go func() {
		done := sync.OnceFunc(pending.Done)
		defer done()
		for response := range responses {
			if ctx.Err() != nil || !record("watch", response.Err()) {
				return
			}
			for _, event := range response.Events {
				if version++; event.Kv.Version != int64(version) {
					record("watch", errors.New("skipped or repeated an event"))
					return
				}
			}
			if version >= lastVersion {
				done()
			}
		}
		if ctx.Err() == nil {
			record("watch", errors.New("closed"))
		}
	}()
}

func raftTerm(client *clientv3.Client) uint64 {
	response, err := client.Get(ctx, "none")
	must("get", err)
	return response.Header.RaftTerm
}

func checkTerm(client *clientv3.Client, term uint64) {
	if raftTerm(client) != term {
		record("cluster", errors.New("lost its leader"))
	}
}
