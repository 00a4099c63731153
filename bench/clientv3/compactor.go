// Compacts the history as a Kubernetes API server does.

package main

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// startCompactor compacts at each interval, to the revision of the previous tick. The returned function stops that and
// compacts to the current revision, so that the run pays for removing all the history that it wrote.
func startCompactor(kv clientv3.KV, interval time.Duration) (finish func() error) {
	stop, result := make(chan struct{}), make(chan error, 1)
	go func() {
		ticker := time.NewTicker(interval)
		defer ticker.Stop()
		revision, err := compact(kv, 0)
		for err == nil {
			select {
			case <-ticker.C:
				revision, err = compact(kv, revision)
			case <-stop:
				if revision, err = compact(kv, 0); err == nil {
					_, err = compact(kv, revision)
				}
				result <- err
				return
			}
		}
		result <- err
	}()
	return func() error {
		close(stop)
		return <-result
	}
}

// compact records a revision in the API server's key, compacts to it unless it is 0, and returns the current revision.
func compact(kv clientv3.KV, revision int64) (int64, error) {
	ctx, cancel := context.WithTimeout(context.Background(), bulkTimeout)
	defer cancel()
	response, err := kv.Put(ctx, "compact_rev_key", fmt.Sprint(revision))
	if err == nil && revision > 0 {
		_, err = kv.Compact(ctx, revision)
	}
	if err != nil {
		return 0, fmt.Errorf("cannot compact to revision %d: %w", revision, err)
	}
	return response.Header.Revision, nil
}
