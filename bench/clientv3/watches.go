// Watches like those of Kubernetes API servers.

package main

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// watches holds the number of events that each watch has received.
type watches []atomic.Uint64

// openWatches returns once the members have confirmed all watches. They stay open until the process exits.
func openWatches(s *settings) (watches, error) {
	conns, err := connect(s.endpoints, s.watchers)
	if err != nil {
		return nil, err
	}
	received := make(watches, len(conns))
	for i, conn := range conns {
		ctx, cancel := context.WithCancel(context.Background())
		timer := time.AfterFunc(timeout, cancel)
		responses := conn.Watch(ctx, s.keyPrefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
		if first := <-responses; !timer.Stop() || !first.Created {
			return nil, fmt.Errorf("%s did not confirm the watch of %q", conn.Endpoints()[0], s.keyPrefix)
		}
		go func() {
			for response := range responses {
				received[i].Add(uint64(len(response.Events)))
			}
		}()
	}
	return received, nil
}

// await waits until each watch has received an event per write, and returns how many are missing after the timeout.
func (w watches) await(writes uint) uint {
	for deadline := time.Now().Add(timeout); ; time.Sleep(10 * time.Millisecond) {
		var missing uint
		for i := range w {
			missing += writes - min(writes, uint(w[i].Load()))
		}
		if missing == 0 || time.Now().After(deadline) {
			return missing
		}
	}
}
