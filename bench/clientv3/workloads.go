// The keys, the values and the requests of each workload.

package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// A prime larger than any key space, so that each cycle visits every key once, in scattered order.
	keyStride = 2_654_435_761
	// Values are slices of a random pool, which is large enough that block compression finds few repeats.
	valuePoolBytes = 4 << 20
	// Limits of a fill transaction, below etcd's defaults of 128 operations and 1.5 MiB.
	fillKeysMax  = 100
	fillBytesMax = 1 << 20
	fillClients  = 4
	// Keys per page when loading revisions.
	pageKeys = 10_000
)

// An operation performs the request that has the given sequence number in the run.
type operation func(ctx context.Context, kv clientv3.KV, number uint) error

type dataset struct {
	*settings
	valuePool string
	// The mod revision of each key, or 0 if the key does not exist. Only renew uses it.
	revisions []atomic.Int64
}

func newDataset(s *settings) *dataset {
	pool := make([]byte, valuePoolBytes+s.valSize)
	rand.NewChaCha8([32]byte{}).Read(pool)
	return &dataset{settings: s, valuePool: string(pool)}
}

func (d *dataset) put(ctx context.Context, kv clientv3.KV, _ uint) error {
	_, err := kv.Put(ctx, d.key(rand.N(d.keySpaceSize)), d.value())
	return err
}

func (d *dataset) get(ctx context.Context, kv clientv3.KV, _ uint) error {
	response, err := kv.Get(ctx, d.key(rand.N(d.keySpaceSize)))
	if err == nil && len(response.Kvs) == 0 {
		return errors.New("key not found: run fill first")
	}
	return err
}

// renew updates a key with the transaction of a Kubernetes API server, and retries after a conflict.
func (d *dataset) renew(ctx context.Context, kv clientv3.KV, number uint) error {
	index := d.scatter(number)
	key, revision := d.key(index), d.revisions[index].Load()
	for {
		response, err := kv.Txn(ctx).
			If(clientv3.Compare(clientv3.ModRevision(key), "=", revision)).
			Then(clientv3.OpPut(key, d.value())).
			Else(clientv3.OpGet(key)).
			Commit()
		if err != nil {
			return err
		}
		if response.Succeeded {
			d.revisions[index].Store(response.Header.Revision)
			return nil
		}
		revision = 0
		if found := response.Responses[0].GetResponseRange().Kvs; len(found) > 0 {
			revision = found[0].ModRevision
		}
	}
}

// loadRevisions reads the mod revisions of existing keys, so that the first renewal of a key does not conflict.
func (d *dataset) loadRevisions(kv clientv3.KV) error {
	d.revisions = make([]atomic.Int64, d.keySpaceSize)
	// ':' is the character after '9'.
	from, end := d.key(0), d.keyPrefix+":"
	for {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		page, err := kv.Get(ctx, from, clientv3.WithRange(end), clientv3.WithKeysOnly(), clientv3.WithLimit(pageKeys))
		cancel()
		if err != nil {
			return fmt.Errorf("cannot list the keys from %q: %w", from, err)
		}
		for _, found := range page.Kvs {
			index, err := strconv.ParseUint(string(found.Key[len(d.keyPrefix):]), 10, 0)
			if err == nil && uint(index) < d.keySpaceSize {
				d.revisions[index].Store(found.ModRevision)
			}
		}
		if !page.More {
			return nil
		}
		from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
}

// fill writes every key once, in batches, in the order in which renew visits them.
func (d *dataset) fill(kv clientv3.KV) error {
	batch := max(1, min(fillKeysMax, fillBytesMax/(uint(len(d.key(0)))+d.valSize)))
	var failures [fillClients]error
	var clients sync.WaitGroup
	for client := range uint(fillClients) {
		clients.Go(func() {
			for first := client * batch; first < d.keySpaceSize && failures[client] == nil; first += fillClients * batch {
				puts := make([]clientv3.Op, min(batch, d.keySpaceSize-first))
				for i := range puts {
					puts[i] = clientv3.OpPut(d.key(d.scatter(first+uint(i))), d.value())
				}
				ctx, cancel := context.WithTimeout(context.Background(), timeout)
				_, failures[client] = kv.Txn(ctx).Then(puts...).Commit()
				cancel()
			}
		})
	}
	clients.Wait()
	return errors.Join(failures[:]...)
}

func (d *dataset) scatter(number uint) uint {
	return number % d.keySpaceSize * keyStride % d.keySpaceSize
}

func (d *dataset) key(index uint) string {
	digits := strconv.Itoa(int(index))
	return d.keyPrefix + strings.Repeat("0", max(0, int(d.keySize)-len(digits))) + digits
}

func (d *dataset) value() string {
	return d.valuePool[rand.N(valuePoolBytes):][:d.valSize]
}
