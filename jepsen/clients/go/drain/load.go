package main

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	requestTimeout = 10 * time.Second
	writers        = 4
	leaseSeconds   = 6
)

// load runs puts, gets, watches and lease keep-alives, and panics at the first failure or missed event.
type load struct {
	client *clientv3.Client
	// The ID of the member that is drained.
	member                                             uint64
	requestsAtMember, eventsAtMember, renewalsAtMember atomic.Int64
	puts                                               atomic.Int64
	// The progress of each watch, as a revision, and of each keep-alive, as a count.
	watched, renewals []*atomic.Int64
	isStopping        atomic.Bool
	writing           sync.WaitGroup
}

func startLoad(client *clientv3.Client, member uint64) *load {
	l := &load{client: client, member: member}
	revision := must(client.Put(context.Background(), "start", "")).Header.Revision
	// The round-robin balancer chooses the member of a stream, so open streams until that member has one of each kind.
	until("the member has a watch", func() bool { return l.watch(revision) == member })
	until("the member has a keep-alive", func() bool { return l.keepAlive() == member })
	for writer := range writers {
		l.writing.Go(func() { l.write(fmt.Sprint("key/", writer)) })
	}
	return l
}

func (l *load) write(key string) {
	for n := 0; !l.isStopping.Load(); n++ {
		ctx, cancel := context.WithTimeout(clientv3.WithRequireLeader(context.Background()), requestTimeout)
		put := must(l.client.Put(ctx, key, strconv.Itoa(n)))
		got := must(l.client.Get(ctx, key))
		cancel()
		if got.Kvs[0].Version != int64(n+1) {
			panic(fmt.Sprintf("%s has version %d after %d puts", key, got.Kvs[0].Version, n+1))
		}
		l.count(&l.requestsAtMember, put.Header.MemberId)
		l.count(&l.requestsAtMember, got.Header.MemberId)
		l.puts.Add(1)
		time.Sleep(10 * time.Millisecond)
	}
}

// watch opens a watch on a new stream, which must deliver every revision after the given one, and returns its member.
func (l *load) watch(revision int64) uint64 {
	ctx := clientv3.WithRequireLeader(context.Background())
	responses := clientv3.NewWatcher(l.client).Watch(ctx, "key/", clientv3.WithPrefix(), clientv3.WithRev(revision+1), clientv3.WithCreatedNotify())
	created := <-responses
	check(created.Err())
	seen := new(atomic.Int64)
	seen.Store(revision)
	l.watched = append(l.watched, seen)
	go func() {
		for response := range responses {
			if !l.isStopping.Load() {
				check(response.Err())
			}
			for _, event := range response.Events {
				if next := seen.Add(1); event.Kv.ModRevision != next {
					panic(fmt.Sprintf("an event of revision %d instead of %d", event.Kv.ModRevision, next))
				}
				l.count(&l.eventsAtMember, response.Header.MemberId)
			}
		}
		l.ended("a watch")
	}()
	return created.Header.MemberId
}

// keepAlive renews a new lease on a new stream, and returns the stream's member.
func (l *load) keepAlive() uint64 {
	lease := must(l.client.Grant(context.Background(), leaseSeconds))
	responses := must(clientv3.NewLease(l.client).KeepAlive(context.Background(), lease.ID))
	first := <-responses
	renewals := new(atomic.Int64)
	l.renewals = append(l.renewals, renewals)
	go func() {
		for response := range responses {
			l.count(&l.renewalsAtMember, response.MemberId)
			renewals.Add(1)
		}
		l.ended("a keep-alive")
	}()
	return first.MemberId
}

func (l *load) count(counter *atomic.Int64, member uint64) {
	if member == l.member {
		counter.Add(1)
	}
}

func (l *load) ended(stream string) {
	if !l.isStopping.Load() {
		panic(stream + " ended")
	}
}

func (l *load) usesMemberForAll() bool {
	return l.requestsAtMember.Load() > 0 && l.eventsAtMember.Load() > 0 && l.renewalsAtMember.Load() > 0
}

// checkAvoidsMember waits until the writers and all streams have made progress without the drained member.
func (l *load) checkAvoidsMember(step string) {
	atMember := func() int64 { return l.requestsAtMember.Load() + l.eventsAtMember.Load() + l.renewalsAtMember.Load() }
	before := atMember()
	for _, progress := range append([]*atomic.Int64{&l.puts}, l.watched...) {
		wanted := progress.Load() + 50
		until(step+": puts and watches continue", func() bool { return progress.Load() >= wanted })
	}
	for _, renewals := range l.renewals {
		wanted := renewals.Load() + 1
		until(step+": keep-alives continue", func() bool { return renewals.Load() >= wanted })
	}
	if served := atMember() - before; served > 0 {
		panic(fmt.Sprintf("%s: the drained member sent %d responses", step, served))
	}
	fmt.Println("ok", step)
}

func (l *load) finish() {
	l.isStopping.Store(true)
	l.writing.Wait()
	last := must(l.client.Get(context.Background(), "start")).Header.Revision
	for _, seen := range l.watched {
		until("the watches have all events", func() bool { return seen.Load() == last })
	}
	fmt.Printf("ok %d puts and gets each, %d watches, %d keep-alives\n", l.puts.Load(), len(l.watched), len(l.renewals))
}
