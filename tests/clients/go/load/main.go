// The clientv3 load of the availability test. tests/availability/loads.py describes its arguments and output.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	interval     = 50 * time.Millisecond
	timeout      = 5 * time.Second
	leaseSeconds = 10
)

var (
	endpoints, prefix, variant = strings.Split(os.Args[1], ","), os.Args[2], os.Args[3]
	acknowledged               atomic.Pointer[string]
)

func main() {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	if err != nil {
		panic(err)
	}
	// The balancer chooses the member of a stream. Reopen each stream until it is on the member that the test disturbs.
	first, err := client.Status(context.Background(), endpoints[0])
	if err != nil {
		panic(err)
	}
	go watch(client, first.Header.MemberId)
	go holdLease(client, first.Header.MemberId)
	ticks := time.Tick(interval)
	for number := 0; ; number++ {
		<-ticks
		go request(client, number)
	}
}

func request(client *clientv3.Client, number int) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	if variant == "require-leader" {
		ctx = clientv3.WithRequireLeader(ctx)
	}
	sent := time.Now().UnixMilli()
	if key := acknowledged.Load(); key != nil && number%2 == 1 {
		report("get", number, sent, describe(get(ctx, client, *key)))
	} else {
		report("put", number, sent, describe(put(ctx, client, fmt.Sprint(prefix, number))))
	}
}

func put(ctx context.Context, client *clientv3.Client, key string) error {
	response, err := client.Put(ctx, key, key)
	if err == nil {
		report("from", response.Header.MemberId)
		acknowledged.Store(&key)
	}
	return err
}

func get(ctx context.Context, client *clientv3.Client, key string) error {
	response, err := client.Get(ctx, key)
	if err != nil {
		return err
	}
	report("from", response.Header.MemberId)
	if len(response.Kvs) != 1 || string(response.Kvs[0].Value) != key {
		return errors.New("stale read")
	}
	return nil
}

func watch(client *clientv3.Client, firstMember uint64) {
	isPlaced := false
	for next := int64(1); ; time.Sleep(interval) {
		watcher := clientv3.NewWatcher(client)
		var err error
		for response := range watcher.Watch(context.Background(), prefix, clientv3.WithPrefix(), clientv3.WithRev(next), clientv3.WithCreatedNotify()) {
			isPlaced = isPlaced || response.Header.GetMemberId() == firstMember
			if err = response.Err(); err != nil || !isPlaced {
				break
			}
			report("from", response.Header.GetMemberId())
			for _, event := range response.Events {
				report("event", string(event.Kv.Key))
				next = event.Kv.ModRevision + 1
			}
		}
		watcher.Close()
		if isPlaced {
			report("watch-broken", "channel closed", describe(err))
		}
	}
}

func holdLease(client *clientv3.Client, firstMember uint64) {
	for isPlaced := false; ; time.Sleep(interval) {
		lease, err := client.Grant(context.Background(), leaseSeconds)
		if err != nil {
			continue
		}
		keeper := clientv3.NewLease(client)
		responses, err := keeper.KeepAlive(context.Background(), lease.ID)
		for response := range responses {
			if isPlaced = isPlaced || response.MemberId == firstMember; !isPlaced {
				break
			}
			report("from", response.MemberId)
			report("renewed", lease.ID)
		}
		keeper.Close()
		if isPlaced {
			report("lease-lost", lease.ID, "channel closed", describe(err))
		}
	}
}

func describe(err error) string {
	if err == nil {
		return ""
	}
	return strings.ReplaceAll(err.Error(), "\n", " ")
}

func report(fields ...any) {
	fmt.Println(append([]any{time.Now().UnixMilli()}, fields...)...)
}
