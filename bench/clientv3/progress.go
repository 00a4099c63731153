// Requests progress reports as a Kubernetes API server does for a resource that always has a consistent read waiting.

package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The API server's minimum interval between two progress requests for one resource.
const progressRequestInterval = 100 * time.Millisecond

// resources counts the progress reports of watches that stand for the watch caches of an API server.
type resources struct {
	reports atomic.Int64
	// The first error of a watch or a request.
	failure atomic.Pointer[error]
}

// watchResources watches each of the first --resources keys on its own connection, until the process exits.
func (d *dataset) watchResources() (*resources, error) {
	conns, err := connect(d.endpoints, d.resources)
	if err != nil {
		return nil, err
	}
	r := &resources{}
	for i, conn := range conns {
		responses, err := confirmedWatch(conn, d.key(uint(i)), clientv3.WithProgressNotify())
		if err != nil {
			return nil, err
		}
		go r.receive(responses)
		if d.requestProgress {
			go r.request(conn, progressRequestInterval*time.Duration(i)/time.Duration(len(conns)))
		}
	}
	return r, nil
}

func (r *resources) receive(responses clientv3.WatchChan) {
	err := errors.New("it was closed")
	for response := range responses {
		if response.Err() != nil {
			err = response.Err()
		} else if response.IsProgressNotify() {
			r.reports.Add(1)
		}
	}
	r.fail(fmt.Errorf("watch of a resource ended: %w", err))
}

// request starts after a delay, because the resources of an API server are not in step.
func (r *resources) request(conn *clientv3.Client, delay time.Duration) {
	time.Sleep(delay)
	for range time.Tick(progressRequestInterval) {
		if err := conn.RequestProgress(context.Background()); err != nil {
			r.fail(fmt.Errorf("cannot request progress: %w", err))
			return
		}
	}
}

func (r *resources) fail(err error) {
	r.failure.CompareAndSwap(nil, &err)
}

// finish adds the reports since the counter was last reset to the report.
func (r *resources) finish(report map[string]any, load *results) {
	report["progress_per_second"] = round(float64(r.reports.Load()) / load.elapsed.Seconds())
	if err := r.failure.Load(); err != nil {
		load.errors[(*err).Error()]++
	}
}
