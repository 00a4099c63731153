// Schedules the requests and records their latencies.

package main

import (
	"context"
	"fmt"
	"io"
	"math"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// An open loop that has not finished this long after its schedule is overloaded, and sends no more requests.
	catchUpMax       = time.Second
	timelineInterval = 100 * time.Millisecond
	// Bucket i of the histogram holds latencies up to bucketGrowth^i microseconds. The last bound is about 17 hours.
	bucketGrowth = 1.01
	bucketCount  = 2500
)

type results struct {
	mutex               sync.Mutex
	start               time.Time
	elapsed, latencyMax time.Duration
	// All requests, and the successful ones.
	sent, operations uint
	errors           map[string]uint
	histogram        [bucketCount]uint
	timeline         []interval
}

type interval struct {
	responses  uint
	latencyMax time.Duration
}

// generate runs the load. In an open loop, request n is due at n/rate and its latency counts from then, even if no
// client was free to send it. The backlog is only a counter that lags the clock, so it takes no memory.
func generate(s *settings, conns []*clientv3.Client, op operation) *results {
	// A deadline would add a header and a server-side timer to each request.
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	defer time.AfterFunc(s.duration+timeout, cancel).Stop()

	r := &results{start: time.Now(), errors: map[string]uint{}}
	var next atomic.Uint64
	var clients sync.WaitGroup
	for client := range int(s.clients) {
		clients.Go(func() {
			for {
				number, now := uint(next.Add(1)-1), time.Since(r.start)
				due := now
				if s.rate > 0 {
					due = time.Duration(number) * time.Second / time.Duration(s.rate)
				}
				if due >= s.duration || now > s.duration+catchUpMax {
					return
				}
				time.Sleep(due - now)
				r.record(due, op(ctx, conns[client%len(conns)], number))
			}
		})
	}
	clients.Wait()
	r.elapsed = max(s.duration, time.Since(r.start))
	return r
}

func (r *results) record(due time.Duration, err error) {
	now := time.Since(r.start)
	latency := max(now-due, time.Microsecond)
	bucket := int(math.Ceil(math.Log(float64(latency.Microseconds())) / math.Log(bucketGrowth)))
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.sent++
	if err != nil {
		r.errors[err.Error()]++
		return
	}
	r.operations++
	r.histogram[min(bucket, bucketCount-1)]++
	r.latencyMax = max(r.latencyMax, latency)
	index := int(now / timelineInterval)
	for len(r.timeline) <= index {
		r.timeline = append(r.timeline, interval{})
	}
	r.timeline[index].responses++
	r.timeline[index].latencyMax = max(r.timeline[index].latencyMax, latency)
}

func (r *results) report(s *settings) map[string]any {
	report := map[string]any{
		"client":         "clientv3",
		"operations":     r.operations,
		"seconds":        round(r.elapsed.Seconds()),
		"ops_per_second": round(float64(r.operations) / r.elapsed.Seconds()),
		"p50_us":         r.quantileMicros(0.5),
		"p90_us":         r.quantileMicros(0.9),
		"p99_us":         r.quantileMicros(0.99),
		"p999_us":        r.quantileMicros(0.999),
		"max_us":         r.latencyMax.Microseconds(),
	}
	if s.rate > 0 {
		report["offered_per_second"] = s.rate
		report["unsent"] = s.rate*uint(s.duration/time.Second) - r.sent
		report["overloaded"] = r.elapsed > s.duration+catchUpMax
	}
	return report
}

func (r *results) quantileMicros(quantile float64) int64 {
	rank, seen := uint(math.Ceil(quantile*float64(r.operations))), uint(0)
	for bucket, count := range r.histogram {
		if seen += count; seen >= rank {
			return min(int64(math.Pow(bucketGrowth, float64(bucket))), r.latencyMax.Microseconds())
		}
	}
	panic("the histogram holds every operation")
}

// printTimeline prints one line per interval. A request belongs to the interval in which its response arrived.
func (r *results) printTimeline(out io.Writer) {
	for i, interval := range r.timeline {
		at := r.start.Add(time.Duration(i) * timelineInterval).UTC().Format("2006-01-02T15:04:05.000Z")
		fmt.Fprintf(out, "%s responses %5d max_ms %7.1f\n", at, interval.responses, interval.latencyMax.Seconds()*1000)
	}
}

func round(value float64) float64 {
	return math.Round(value*1000) / 1000
}
