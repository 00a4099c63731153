// The clientv3 load of the availability test. tests/availability/loads.py describes its arguments and output.
package main

import (
	"context"
	cryptorand "crypto/rand"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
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
	// A third of the interval between renewals.
	leaseStagger = leaseSeconds * time.Second / 9
)

var (
	endpoints, prefix, variant = strings.Split(os.Args[1], ","), os.Args[2], os.Args[3]
	acknowledged               atomic.Pointer[string]
)

var (
	// The balancer chooses the member of a stream, so each stream is reopened until it is on the victim.
	victim       = flag.Uint64("victim", 0, "ID of the member that the test disturbs")
	isGrid       = flag.Bool("grid", false, "also count with transactions, keep quiet watches and wait for a lock")
	password     = flag.String("password", "", "log in as root, and again once per second")
	paddingBytes = flag.Int("padding", 0, "random bytes to append to each value")
)

func main() {
	flag.CommandLine.Parse(os.Args[4:])
	config := clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()}
	if *password != "" {
		config.Username, config.Password = "root", *password
	}
	if variant == "keepalive" {
		// gRPC raises a shorter interval to 10 s.
		config.DialKeepAliveTime, config.DialKeepAliveTimeout = 10*time.Second, 2*time.Second
	}
	if variant == "apiserver" {
		// Kubernetes has no flags for these.
		config.DialTimeout = 20 * time.Second
		config.DialKeepAliveTime, config.DialKeepAliveTimeout = 30*time.Second, 10*time.Second
	}
	client, err := clientv3.New(config)
	if err != nil {
		panic(err)
	}
	go watch(client)
	go holdLease(client)
	if *isGrid {
		go startWaiters(client)
	}
	if variant == "apiserver" {
		for number := range elections {
			go lead(client, number)
		}
	}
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
	key := fmt.Sprint(prefix, number)
	switch last := acknowledged.Load(); {
	case *password != "" && number%20 == 19:
		_, err := client.Authenticate(ctx, "root", *password)
		report("login", number, sent, describe(err))
	case *isGrid && number%4 == 2:
		report("txn", number, sent, describe(count(ctx, client, key)))
	case last != nil && number%2 == 1:
		report("get", number, sent, describe(get(ctx, client, *last)))
	default:
		report("put", number, sent, describe(put(ctx, client, key)))
	}
}

// count adds 1 to the version of the counter, and writes the key as a receipt.
func count(ctx context.Context, client *clientv3.Client, key string) error {
	_, err := client.Txn(ctx).Then(clientv3.OpPut("counter/"+prefix, ""), clientv3.OpPut(key, padded(key))).Commit()
	if err == nil {
		acknowledged.Store(&key)
	}
	return err
}

func padded(value string) string {
	padding := make([]byte, *paddingBytes)
	cryptorand.Read(padding)
	return value + string(padding)
}

func put(ctx context.Context, client *clientv3.Client, key string) error {
	response, err := client.Put(ctx, key, padded(key))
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
	if len(response.Kvs) != 1 || !isValueOf(key, string(response.Kvs[0].Value)) {
		return errors.New("stale read")
	}
	return nil
}

func isValueOf(key, value string) bool {
	return len(value) == len(key)+*paddingBytes && strings.HasPrefix(value, key)
}

func watch(client *clientv3.Client) {
	ctx := context.Background()
	if variant == "apiserver" {
		ctx = clientv3.WithRequireLeader(ctx)
	}
	isPlaced := false
	for next := int64(1); ; pauseBeforeReopening() {
		watcher := clientv3.NewWatcher(client)
		var err error
		for response := range watcher.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(next), clientv3.WithCreatedNotify()) {
			isPlaced = isPlaced || response.Header.GetMemberId() == *victim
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

func holdLease(client *clientv3.Client) {
	for isPlaced := false; ; pauseBeforeReopening() {
		lease, err := client.Grant(context.Background(), leaseSeconds)
		if err != nil {
			continue
		}
		keeper := clientv3.NewLease(client)
		responses, err := keeper.KeepAlive(context.Background(), lease.ID)
		for response := range responses {
			if !isPlaced && response.MemberId != *victim {
				break
			}
			if !isPlaced && *isGrid {
				go holdStaggeredLease(keeper, leaseStagger)
				go holdStaggeredLease(keeper, 2*leaseStagger)
			}
			isPlaced = true
			report("from", response.MemberId)
			report("renewed", lease.ID)
		}
		keeper.Close()
		if isPlaced {
			report("lease-lost", lease.ID, "channel closed", describe(err))
		}
	}
}

// holdStaggeredLease adds a lease to the keeper's stream, so that one is nearly due whenever a fault begins.
func holdStaggeredLease(keeper clientv3.Lease, delay time.Duration) {
	due := time.After(delay)
	lease, err := keeper.Grant(context.Background(), leaseSeconds)
	if err != nil {
		panic(err)
	}
	<-due
	responses, err := keeper.KeepAlive(context.Background(), lease.ID)
	for range responses {
		report("renewed", lease.ID)
	}
	report("lease-lost", lease.ID, "channel closed", describe(err))
}

// pauseBeforeReopening sleeps for a random time, so that round robin does not pick the same member for every attempt.
func pauseBeforeReopening() {
	time.Sleep(rand.N(interval))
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
