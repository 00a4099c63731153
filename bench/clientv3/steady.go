// The workload steady: an open loop of updates and one watch that run until stdin closes, and survive the loss of a
// member. Each line on stdin gets one line of JSON: "begin" starts a measurement, and "end" reports it.

package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

type steadyLoad struct {
	*dataset
	start time.Time
	// The revision before the watch's first event.
	baseRevision int64

	mutex sync.Mutex
	// All updates that are or were due, by sequence number.
	updates []outcome
	// The arrival time of each event, relative to start. Index 0 has the revision after baseRevision.
	delivered  []time.Duration
	watchError error
}

type outcome struct {
	// Relative to the start of the load. Zero while the update is in flight.
	finished time.Duration
	revision int64
	err      error
}

// steady must be the only writer, because it expects exactly one event for every revision.
func (d *dataset) steady() error {
	// Like an API server, one client balances over all members, and resumes its watch on another member.
	client, err := clientv3.New(clientv3.Config{Endpoints: d.endpoints, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	if err := d.loadRevisions(client); err != nil {
		return err
	}
	load := &steadyLoad{dataset: d}
	for index := range d.revisions {
		load.baseRevision = max(load.baseRevision, d.revisions[index].Load())
	}
	load.start = time.Now()
	go load.watch(client)
	go load.schedule(client)

	first, output := 0, json.NewEncoder(os.Stdout)
	for commands := bufio.NewScanner(os.Stdin); commands.Scan(); {
		var report map[string]any
		switch due := int(time.Since(load.start).Seconds() * float64(d.rate)); commands.Text() {
		case "begin":
			first = due
			report = map[string]any{"watch_revision": load.watchRevision()}
		case "end":
			if report, err = load.report(first, max(due, first+1)); err != nil {
				return err
			}
		default:
			return fmt.Errorf("unknown command %q: send begin or end", commands.Text())
		}
		if err := output.Encode(report); err != nil {
			return err
		}
	}
	return nil
}

// schedule starts each update when it is due. The updates' deadlines bound the backlog.
func (l *steadyLoad) schedule(kv clientv3.KV) {
	inFlight := make(chan struct{}, l.clients)
	for number := 0; ; number++ {
		due := l.start.Add(l.due(number))
		time.Sleep(time.Until(due))
		inFlight <- struct{}{}
		l.mutex.Lock()
		l.updates = append(l.updates, outcome{})
		l.mutex.Unlock()
		go func() {
			ctx, cancel := context.WithDeadline(context.Background(), due.Add(timeout))
			defer cancel()
			revision, err := l.update(ctx, kv, uint(number))
			finished := time.Since(l.start)
			<-inFlight
			l.mutex.Lock()
			defer l.mutex.Unlock()
			l.updates[number] = outcome{finished, revision, err}
		}()
	}
}

func (l *steadyLoad) due(number int) time.Duration {
	return time.Duration(number) * time.Second / time.Duration(l.rate)
}

func (l *steadyLoad) watch(watcher clientv3.Watcher) {
	err := l.receive(watcher.Watch(context.Background(), l.keyPrefix,
		clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(l.baseRevision+1)))
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.watchError = err
}

// receive records events until the watch ends, or misses or repeats a revision.
func (l *steadyLoad) receive(responses clientv3.WatchChan) error {
	next := l.baseRevision + 1
	for response := range responses {
		if err := response.Err(); err != nil {
			return fmt.Errorf("the watch was cancelled before revision %d: %w", next, err)
		}
		now := time.Since(l.start)
		for _, event := range response.Events {
			if event.Kv.ModRevision != next {
				return fmt.Errorf("the watch delivered revision %d instead of %d", event.Kv.ModRevision, next)
			}
			next++
			l.mutex.Lock()
			l.delivered = append(l.delivered, now)
			l.mutex.Unlock()
		}
	}
	return fmt.Errorf("the watch closed before revision %d", next)
}

func (l *steadyLoad) watchRevision() int64 {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return l.baseRevision + int64(len(l.delivered))
}

// report waits for the updates from first to before end, and for their events. A failed update counts in the latencies
// with the time at which it failed.
func (l *steadyLoad) report(first, end int) (map[string]any, error) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	var latencies, lags []time.Duration
	failures := map[string]uint{}
	deadline := time.Now().Add(bulkTimeout)
	for number := first; number < end; number++ {
		for !l.isComplete(number) {
			if l.watchError != nil {
				return nil, l.watchError
			}
			if time.Now().After(deadline) {
				return nil, fmt.Errorf("the watch has not delivered update %d after %v", number, bulkTimeout)
			}
			l.mutex.Unlock()
			time.Sleep(10 * time.Millisecond)
			l.mutex.Lock()
		}
		update := l.updates[number]
		latencies = append(latencies, update.finished-l.due(number))
		if update.err != nil {
			failures[update.err.Error()]++
		} else {
			// An event can arrive before the update's response.
			lags = append(lags, max(0, l.delivered[update.revision-l.baseRevision-1]-update.finished))
		}
	}
	slices.Sort(latencies)
	report := map[string]any{
		"updates": len(latencies),
		"errors":  failures,
		"p50_us":  latencies[len(latencies)/2].Microseconds(),
		"p99_us":  latencies[len(latencies)*99/100].Microseconds(),
		"max_us":  latencies[len(latencies)-1].Microseconds(),
	}
	if len(lags) > 0 {
		slices.Sort(lags)
		report["watch_lag_p99_us"] = lags[len(lags)*99/100].Microseconds()
		report["watch_lag_max_us"] = lags[len(lags)-1].Microseconds()
	}
	return report, nil
}

// isComplete returns whether an update has failed, or its event has arrived. The caller holds the mutex.
func (l *steadyLoad) isComplete(number int) bool {
	if number >= len(l.updates) || l.updates[number].finished == 0 {
		return false
	}
	return l.updates[number].revision <= l.baseRevision+int64(len(l.delivered))
}
