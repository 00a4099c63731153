// The keys, the values and the requests of each workload.

package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// A prime larger than any key space, so that each cycle visits every key once, in scattered order.
	keyStride = 2_654_435_761
	// Values are slices of a random pool, which is large enough that block compression finds few repeats.
	valuePoolBytes = 4 << 20
	// Maximum size of a fill transaction, below etcd's default limit of 1.5 MiB.
	fillBytesMax = 1 << 20
	fillAttempts = 5
	// Keys per page, as in the list that fills an API server's watch cache.
	pageKeys         = 10_000
	progressInterval = 10 * time.Second
)

// An operation performs the request that has the given sequence number in the run.
type operation func(ctx context.Context, kv clientv3.KV, number uint) error

type dataset struct {
	*settings
	valuePool string
	watches   *watches
	// The source of keys and values, unless --values is random.
	pods *pods
	// The mod revision of each key, or 0 if the key does not exist. Only update uses it.
	revisions []atomic.Int64
}

func newDataset(s *settings) *dataset {
	if s.values != "random" {
		return &dataset{settings: s, pods: newPods(s.seed)}
	}
	pool := make([]byte, valuePoolBytes+s.valSize)
	rand.NewChaCha8([32]byte{}).Read(pool)
	return &dataset{settings: s, valuePool: string(pool)}
}

func (d *dataset) put(ctx context.Context, kv clientv3.KV, number uint) error {
	index := rand.N(d.keySpaceSize)
	response, err := kv.Put(ctx, d.key(index), d.value(index, number))
	if err == nil {
		d.watches.expect(response.Header.Revision)
	}
	return err
}

func (d *dataset) get(ctx context.Context, kv clientv3.KV, _ uint) error {
	response, err := kv.Get(ctx, d.key(rand.N(d.keySpaceSize)))
	if err == nil && len(response.Kvs) == 0 {
		return errors.New("key not found: run fill first")
	}
	return err
}

func (d *dataset) renew(ctx context.Context, kv clientv3.KV, number uint) error {
	revision, err := d.update(ctx, kv, number)
	if err == nil {
		d.watches.expect(revision)
	}
	return err
}

// update writes a key with the transaction of a Kubernetes API server, retries after a conflict, and returns the revision.
func (d *dataset) update(ctx context.Context, kv clientv3.KV, number uint) (int64, error) {
	index := d.scatter(number)
	key, revision := d.key(index), d.revisions[index].Load()
	for {
		response, err := kv.Txn(ctx).
			If(clientv3.Compare(clientv3.ModRevision(key), "=", revision)).
			Then(clientv3.OpPut(key, d.value(index, 1+number/d.keySpaceSize))).
			Else(clientv3.OpGet(key)).
			Commit()
		if err != nil {
			return 0, err
		}
		if response.Succeeded {
			d.revisions[index].Store(response.Header.Revision)
			return response.Header.Revision, nil
		}
		revision = 0
		if found := response.Responses[0].GetResponseRange().Kvs; len(found) > 0 {
			revision = found[0].ModRevision
		}
	}
}

// lifecycle returns an operation that creates, binds or deletes a pod. One pod per client is in progress.
func (d *dataset) lifecycle() operation {
	const create, remove = 0, 2
	type pod struct {
		index, step uint
		revision    int64
	}
	idle := make(chan pod, d.clients)
	for range d.clients {
		idle <- pod{}
	}
	return func(ctx context.Context, kv clientv3.KV, number uint) error {
		current, next := <-idle, pod{}
		defer func() { idle <- next }()
		if current.step == create {
			current.index = number
		}
		key := d.key(current.index)
		op := clientv3.OpDelete(key)
		if current.step != remove {
			op = clientv3.OpPut(key, d.value(current.index, current.step))
		}
		response, err := kv.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", current.revision)).Then(op).Commit()
		if err != nil {
			return err
		}
		if !response.Succeeded {
			return errors.New("a pod has an unexpected revision: pass an unused --key-prefix")
		}
		d.watches.expect(response.Header.Revision)
		if current.step != remove {
			next = pod{current.index, current.step + 1, response.Header.Revision}
		}
		return nil
	}
}

// loadRevisions reads the mod revisions of existing keys, so that the first renewal of a key does not conflict.
func (d *dataset) loadRevisions(kv clientv3.KV) error {
	d.revisions = make([]atomic.Int64, d.keySpaceSize)
	indexes := make(map[string]uint, d.keySpaceSize)
	for index := range d.keySpaceSize {
		indexes[d.key(index)] = index
	}
	return d.scan(kv, func(key []byte, revision int64) {
		if index, ok := indexes[string(key)]; ok {
			d.revisions[index].Store(revision)
		}
	}, clientv3.WithKeysOnly())
}

// list reads the prefix as an API server does to fill its watch cache, and reports the number of keys and the duration.
func (d *dataset) list(kv clientv3.KV) error {
	start, keys, progress := time.Now(), 0, newProgress("listed", d.keySpaceSize)
	if err := d.scan(kv, func([]byte, int64) { keys++; progress(1) }); err != nil {
		return err
	}
	return json.NewEncoder(os.Stdout).Encode(map[string]any{"operations": keys, "seconds": round(time.Since(start).Seconds())})
}

// scan visits all keys of the prefix in pages, at the revision of the first page.
func (d *dataset) scan(kv clientv3.KV, visit func(key []byte, modRevision int64), options ...clientv3.OpOption) error {
	options = append(options, clientv3.WithRange(clientv3.GetPrefixRangeEnd(d.keyPrefix)), clientv3.WithLimit(pageKeys))
	for from, revision := cmp.Or(d.keyPrefix, "\x00"), int64(0); ; {
		ctx, cancel := context.WithTimeout(context.Background(), bulkTimeout)
		page, err := kv.Get(ctx, from, append(options, clientv3.WithRev(revision))...)
		cancel()
		if err != nil {
			return fmt.Errorf("cannot list the keys from %q: %w", from, err)
		}
		for _, found := range page.Kvs {
			visit(found.Key, found.ModRevision)
		}
		if !page.More {
			return nil
		}
		from, revision = string(page.Kvs[len(page.Kvs)-1].Key)+"\x00", cmp.Or(revision, page.Header.Revision)
	}
}

// fill writes every key once, in batches, in the order in which renew visits them. Each client rotates through the
// connections, so that no member lags far enough to need a snapshot.
func (d *dataset) fill(conns []*clientv3.Client) error {
	batch := max(1, min(d.fillKeys, fillBytesMax/(uint(len(d.key(0)))+d.valSize)))
	progress := newProgress("wrote", d.keySpaceSize)
	failures := make([]error, d.fillClients)
	var clients sync.WaitGroup
	for client := range d.fillClients {
		clients.Go(func() {
			for first := client * batch; first < d.keySpaceSize && failures[client] == nil; first += d.fillClients * batch {
				puts := make([]clientv3.Op, min(batch, d.keySpaceSize-first))
				for i := range puts {
					index := d.scatter(first + uint(i))
					puts[i] = clientv3.OpPut(d.key(index), d.value(index, 0))
				}
				conn := conns[(client+first/batch/d.fillClients)%uint(len(conns))]
				failures[client] = commit(conn, puts)
				progress(uint(len(puts)))
			}
		})
	}
	clients.Wait()
	return errors.Join(failures...)
}

// commit writes one batch of fill. It retries a timeout, because a large store may stall while it loads at full speed.
func commit(kv clientv3.KV, puts []clientv3.Op) error {
	for attempt := 1; ; attempt++ {
		ctx, cancel := context.WithTimeout(context.Background(), bulkTimeout)
		_, err := kv.Txn(ctx).Then(puts...).Commit()
		cancel()
		if err == nil || !strings.Contains(err.Error(), "request timed out") || attempt == fillAttempts {
			return err
		}
		fmt.Fprintf(os.Stderr, "retrying a batch: %v\n", err)
	}
}

// newProgress returns a function that counts keys, and prints the count once per progressInterval.
func newProgress(verb string, total uint) func(keys uint) {
	var mutex sync.Mutex
	start, next, done := time.Now(), progressInterval, uint(0)
	return func(keys uint) {
		mutex.Lock()
		defer mutex.Unlock()
		done += keys
		if elapsed := time.Since(start); elapsed >= next {
			next = elapsed + progressInterval
			fmt.Fprintf(os.Stderr, "%s %d of %d keys in %.0f s\n", verb, done, total, elapsed.Seconds())
		}
	}
}

func (d *dataset) scatter(number uint) uint {
	return number % d.keySpaceSize * keyStride % d.keySpaceSize
}

func (d *dataset) key(index uint) string {
	if d.pods != nil {
		return d.pods.key(index)
	}
	digits := strconv.Itoa(int(index))
	return d.keyPrefix + strings.Repeat("0", max(0, int(d.keySize)-len(digits))) + digits
}

func (d *dataset) value(index, version uint) string {
	switch d.values {
	case "pods":
		return string(d.pods.value(index, version))
	case "encrypted-pods":
		return string(d.pods.encrypted(index, version))
	}
	return d.valuePool[rand.N(valuePoolBytes):][:d.valSize]
}
