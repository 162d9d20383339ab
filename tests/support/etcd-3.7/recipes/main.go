// Four clients of the endpoint in the argument contend for a mutex, an election and a counter, with
// etcd's `concurrency` package. tests/support/traffic records what they send.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/version"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func main() {
	var clients sync.WaitGroup
	for range 4 {
		clients.Go(contend)
	}
	clients.Wait()
	fmt.Println(version.Version)
}

func contend() {
	ctx := context.Background()
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[1:]})
	check(err)
	session, err := concurrency.NewSession(client, concurrency.WithTTL(10))
	check(err)
	mutex := concurrency.NewMutex(session, "/locks/orders")
	election := concurrency.NewElection(session, "/elections/scheduler")
	for round := range 50 {
		check(mutex.Lock(ctx))
		time.Sleep(20 * time.Millisecond)
		check(mutex.Unlock(ctx))
		if round%5 != 0 {
			continue
		}
		check(election.Campaign(ctx, "10.0.0.1:8080"))
		_, err = election.Leader(ctx)
		check(err)
		check(election.Resign(ctx))
		_, err = concurrency.NewSTM(client, func(stm concurrency.STM) error {
			stm.Put("/counters/orders", stm.Get("/counters/orders")+"|")
			return nil
		})
		check(err)
	}
	check(session.Close())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
