// Watches like those of Kubernetes API servers, and their lag behind the writes.

package main

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

type watches struct {
	mutex sync.Mutex
	// The time at which each revision's write was acknowledged, relative to opened.
	acknowledged map[int64]time.Duration
	opened       time.Time
	all          []watch
}

type watch struct {
	delivered map[int64]time.Duration
	revision  int64
	cancelled error
}

// openWatches returns once the members have confirmed all watches. They stay open until the process exits.
func openWatches(s *settings) (*watches, error) {
	conns, err := connect(s.endpoints, s.watchers)
	if err != nil {
		return nil, err
	}
	options := []clientv3.OpOption{clientv3.WithPrefix()}
	if s.prevKV {
		options = append(options, clientv3.WithPrevKV())
	}
	w := &watches{acknowledged: map[int64]time.Duration{}, opened: time.Now(), all: make([]watch, len(conns))}
	for i, conn := range conns {
		responses, err := confirmedWatch(conn, s.keyPrefix, options...)
		if err != nil {
			return nil, err
		}
		w.all[i].delivered = map[int64]time.Duration{}
		go w.receive(&w.all[i], responses)
	}
	return w, nil
}

func confirmedWatch(conn *clientv3.Client, key string, options ...clientv3.OpOption) (clientv3.WatchChan, error) {
	ctx, cancel := context.WithCancel(context.Background())
	timer := time.AfterFunc(timeout, cancel)
	responses := conn.Watch(ctx, key, append(options, clientv3.WithCreatedNotify())...)
	if first := <-responses; !timer.Stop() || !first.Created {
		return nil, fmt.Errorf("%s did not confirm the watch of %q", conn.Endpoints()[0], key)
	}
	return responses, nil
}

func (w *watches) receive(one *watch, responses clientv3.WatchChan) {
	for response := range responses {
		now := time.Since(w.opened)
		w.mutex.Lock()
		for _, event := range response.Events {
			one.revision = event.Kv.ModRevision
			one.delivered[one.revision] = now
		}
		one.cancelled = response.Err()
		w.mutex.Unlock()
	}
}

// expect records the acknowledgement of a write.
func (w *watches) expect(revision int64) {
	if len(w.all) > 0 {
		now := time.Since(w.opened)
		w.mutex.Lock()
		w.acknowledged[revision] = now
		w.mutex.Unlock()
	}
}

// finish waits for the outstanding events of a load that has ended, and adds the watches' figures to the report.
func (w *watches) finish(report map[string]any, r *results) {
	if len(w.acknowledged) == 0 {
		return
	}
	last := slices.Max(slices.Collect(maps.Keys(w.acknowledged)))
	isPending := func(one watch) bool { return one.revision < last && one.cancelled == nil }
	deadline := time.Since(w.opened) + timeout
	w.mutex.Lock()
	defer w.mutex.Unlock()
	for slices.ContainsFunc(w.all, isPending) && time.Since(w.opened) < deadline {
		w.mutex.Unlock()
		time.Sleep(10 * time.Millisecond)
		w.mutex.Lock()
	}

	var lags []time.Duration
	loadEnd, eventsMin := r.start.Sub(w.opened)+r.elapsed, len(w.acknowledged)
	for _, one := range w.all {
		if one.cancelled != nil {
			r.errors["watch cancelled: "+one.cancelled.Error()]++
		}
		events := 0
		for revision, acknowledged := range w.acknowledged {
			delivered, ok := one.delivered[revision]
			if !ok {
				// This gives a lower bound of the lag.
				delivered = deadline
				r.errors["watch events not delivered"]++
			} else if delivered <= loadEnd {
				events++
			}
			// An event can arrive before the write's response.
			lags = append(lags, max(0, delivered-acknowledged))
		}
		eventsMin = min(eventsMin, events)
	}
	slices.Sort(lags)
	report["watch_lag_max_us"] = lags[len(lags)-1].Microseconds()
	report["watch_lag_p99_us"] = lags[len(lags)*99/100].Microseconds()
	report["events_per_second"] = round(float64(eventsMin) / r.elapsed.Seconds())
}
