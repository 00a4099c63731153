package main

import (
	"context"
	"fmt"
	"strconv"
	"sync"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/client/v3/leasing"
	"go.etcd.io/etcd/client/v3/mirror"
	"go.etcd.io/etcd/client/v3/namespace"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/ordering"
)

func sessions(ctx context.Context, client *clientv3.Client) {
	session := must(concurrency.NewSession(client, concurrency.WithTTL(10), concurrency.WithContext(ctx)))
	must(client.Put(ctx, "session", "value", clientv3.WithLease(session.Lease())))
	check(session.Close())
	<-session.Done()
	equal(must(client.Get(ctx, "session")).Count, 0)

	lost := must(concurrency.NewSession(client, concurrency.WithTTL(2)))
	must(client.Revoke(ctx, lost.Lease()))
	<-lost.Done()
}

func mutexes(ctx context.Context, client *clientv3.Client) {
	other := connect()
	defer other.Close()
	mine, theirs := must(concurrency.NewSession(client)), must(concurrency.NewSession(other))
	first, second := concurrency.NewMutex(mine, "mutex"), concurrency.NewMutex(theirs, "mutex")
	check(first.Lock(ctx))
	fails(second.TryLock(ctx), concurrency.ErrLocked)
	equal(must(client.Txn(ctx).If(first.IsOwner()).Commit()).Succeeded, true)

	locked := make(chan error)
	go func() { locked <- second.Lock(ctx) }()
	// The second one waits as soon as it has a key.
	for event := range client.Watch(ctx, "mutex/", clientv3.WithPrefix(), clientv3.WithRev(first.Header().Revision+1)) {
		if event.Events[len(event.Events)-1].Type == clientv3.EventTypePut {
			break
		}
	}
	check(first.Unlock(ctx))
	check(<-locked)
	equal(must(client.Txn(ctx).If(first.IsOwner()).Commit()).Succeeded, false)
	check(theirs.Close())

	locker := concurrency.NewLocker(mine, "mutex")
	locker.Lock()
	locker.Unlock()
	check(mine.Close())
}

func elections(ctx context.Context, client *clientv3.Client) {
	mine, theirs := must(concurrency.NewSession(client)), must(concurrency.NewSession(client))
	first, second := concurrency.NewElection(mine, "election"), concurrency.NewElection(theirs, "election")
	_, err := first.Leader(ctx)
	fails(err, concurrency.ErrElectionNoLeader)
	check(first.Campaign(ctx, "first"))
	observed := second.Observe(ctx)
	leader := func() string { return string((<-observed).Kvs[0].Value) }
	equal(leader(), "first")
	check(first.Proclaim(ctx, "still first"))
	equal(leader(), "still first")

	won := make(chan error)
	go func() { won <- second.Campaign(ctx, "second") }()
	resumed := concurrency.ResumeElection(mine, "election", first.Key(), first.Rev())
	check(resumed.Resign(ctx))
	check(<-won)
	equal(leader(), "second")
	equal(string(must(first.Leader(ctx)).Kvs[0].Key), second.Key())
	// Whoever leads and ends its session leads no more.
	check(theirs.Close())
	_, err = first.Leader(ctx)
	fails(err, concurrency.ErrElectionNoLeader)
	check(mine.Close())
}

// Transfers between two accounts, by many at once, lose and make no money.
func softwareTransactions(ctx context.Context, client *clientv3.Client) {
	const tasks, transfers = 4, 25
	for _, isolation := range []concurrency.Isolation{concurrency.SerializableSnapshot, concurrency.Serializable, concurrency.RepeatableReads} {
		must(client.Put(ctx, "account/a", "1000"))
		must(client.Put(ctx, "account/b", "0"))
		transfer := func(stm concurrency.STM) error {
			from, to := must(strconv.Atoi(stm.Get("account/a"))), must(strconv.Atoi(stm.Get("account/b")))
			stm.Put("account/a", strconv.Itoa(from-1))
			stm.Put("account/b", strconv.Itoa(to+1))
			return nil
		}
		var all sync.WaitGroup
		for range tasks {
			all.Go(func() {
				for range transfers {
					must(concurrency.NewSTM(client, transfer, concurrency.WithIsolation(isolation),
						concurrency.WithAbortContext(ctx), concurrency.WithPrefetch("account/a", "account/b")))
				}
			})
		}
		all.Wait()
		equal(pairs(must(client.Get(ctx, "account/", clientv3.WithPrefix())).Kvs), []string{"account/a=900", "account/b=100"})
	}
}

// Two caches of the same keys: a write through one is seen through the other.
func leasingCache(ctx context.Context, client *clientv3.Client) {
	first, closeFirst, err := leasing.NewKV(client, "leasing/")
	check(err)
	defer closeFirst()
	second, closeSecond, err := leasing.NewKV(client, "leasing/")
	check(err)
	defer closeSecond()
	must(first.Put(ctx, "cached", "0"))
	equal(pairs(must(second.Get(ctx, "cached")).Kvs), []string{"cached=0"})
	// The second cache owns the key now, and gives it up for each write of the first.
	equal(must(client.Get(ctx, "leasing/cached")).Count, 1)
	for i := range 10 {
		must(first.Put(ctx, "cached", strconv.Itoa(i)))
		equal(pairs(must(second.Get(ctx, "cached")).Kvs), []string{fmt.Sprintf("cached=%d", i)})
	}
	must(first.Delete(ctx, "cached"))
	equal(must(second.Get(ctx, "cached")).Count, 0)
}

func namespaces(ctx context.Context, client *clientv3.Client) {
	within := connect()
	defer within.Close()
	within.KV = namespace.NewKV(within.KV, "space/")
	within.Watcher = namespace.NewWatcher(within.Watcher, "space/")
	within.Lease = namespace.NewLease(within.Lease, "space/")

	lease := must(within.Grant(ctx, 60)).ID
	revision := must(within.Put(ctx, "key", "value", clientv3.WithLease(lease))).Header.Revision
	equal(pairs(must(client.Get(ctx, "space/key")).Kvs), []string{"space/key=value"})
	equal(pairs(must(within.Get(ctx, "", clientv3.WithFromKey())).Kvs), []string{"key=value"})
	equal(must(within.TimeToLive(ctx, lease, clientv3.WithAttachedKeys())).Keys, [][]byte{[]byte("key")})
	seen := <-within.Watch(ctx, "key", clientv3.WithRev(revision))
	equal(string(seen.Events[0].Kv.Key), "key")
	must(within.Revoke(ctx, lease))
}

// Reads that any member may answer go on from what was read before.
func orderedReads(ctx context.Context, client *clientv3.Client) {
	readAgain := func(clientv3.Op, clientv3.OpResponse, int64) error { return nil }
	ordered := ordering.NewKV(client.KV, readAgain)
	for i := range 100 {
		must(client.Put(ctx, "ordered", strconv.Itoa(i)))
		latest := pairs(must(ordered.Get(ctx, "ordered")).Kvs)
		equal(latest, []string{fmt.Sprintf("ordered=%d", i)})
		equal(pairs(must(ordered.Get(ctx, "ordered", clientv3.WithSerializable())).Kvs), latest)
	}
}

// mirror reads a thousand keys at a time.
func mirrored(ctx context.Context, client *clientv3.Client) {
	const transactions, operations = 25, 100
	for i := range transactions {
		var puts []clientv3.Op
		for j := range operations {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("mirror/%d/%d", i, j), "value"))
		}
		must(client.Txn(ctx).Then(puts...).Commit())
	}
	syncer := mirror.NewSyncer(client, "mirror/", 0)
	pages, errors := syncer.SyncBase(ctx)
	copied := map[string]string{}
	for page := range pages {
		for _, row := range page.Kvs {
			copied[string(row.Key)] = string(row.Value)
		}
	}
	check(<-errors)
	equal(len(copied), transactions*operations)
	updates := syncer.SyncUpdates(ctx)
	must(client.Put(ctx, "mirror/0/0", "changed"))
	equal(string((<-updates).Events[0].Kv.Value), "changed")
	must(client.Delete(ctx, "mirror/", clientv3.WithPrefix()))
}

func kubernetesClient(ctx context.Context, _ *clientv3.Client) {
	client := must(kubernetes.New(config(urls...)))
	defer client.Close()
	created := must(client.OptimisticPut(ctx, "/registry/pods/a", []byte("one"), 0, kubernetes.PutOptions{}))
	equal(created.Succeeded, true)
	refused := must(client.OptimisticPut(ctx, "/registry/pods/a", []byte("two"), 0, kubernetes.PutOptions{GetOnFailure: true}))
	equal(refused.Succeeded, false)
	equal(string(refused.KV.Value), "one")
	must(client.OptimisticPut(ctx, "/registry/pods/b", []byte("two"), 0, kubernetes.PutOptions{}))

	equal(string(must(client.Kubernetes.Get(ctx, "/registry/pods/a", kubernetes.GetOptions{})).KV.Value), "one")
	page := must(client.List(ctx, "/registry/pods/", kubernetes.ListOptions{Limit: 1}))
	equal(pairs(page.Kvs), []string{"/registry/pods/a=one"})
	equal(page.Count, 2)
	rest := must(client.List(ctx, "/registry/pods/", kubernetes.ListOptions{Continue: "/registry/pods/a\x00", Revision: page.Revision}))
	equal(pairs(rest.Kvs), []string{"/registry/pods/b=two"})
	equal(must(client.Count(ctx, "/registry/pods/", kubernetes.CountOptions{})), 2)
	equal(must(client.OptimisticDelete(ctx, "/registry/pods/a", created.Revision-1, kubernetes.DeleteOptions{})).Succeeded, false)
	equal(must(client.OptimisticDelete(ctx, "/registry/pods/a", created.Revision, kubernetes.DeleteOptions{})).Succeeded, true)
	_, err := client.List(ctx, "/registry/pods/", kubernetes.ListOptions{Revision: page.Revision + 1000})
	fails(err, rpctypes.ErrFutureRev)
}

// One member: the list is what it has, and another one may be behind.
func naming(ctx context.Context, _ *clientv3.Client) {
	client := connect(urls[0])
	defer client.Close()
	service := must(endpoints.NewManager(client, "service"))
	check(service.AddEndpoint(ctx, "service/a", endpoints.Endpoint{Addr: "127.0.0.1:1"}))
	equal(must(service.List(ctx)), endpoints.Key2EndpointMap{"service/a": {Addr: "127.0.0.1:1"}})
	changes := must(service.NewWatchChannel(ctx))
	equal((<-changes)[0].Endpoint.Addr, "127.0.0.1:1")
	check(service.DeleteEndpoint(ctx, "service/a"))
	equal((<-changes)[0].Op, endpoints.Delete)
}
