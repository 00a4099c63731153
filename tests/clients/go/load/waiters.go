// Watches and a lock request that receive nothing until the test wakes them after the fault.
package main

import (
	"context"
	"path"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func startWaiters(client *clientv3.Client) {
	watchQuietKey(clientv3.WithRequireLeader(context.Background()), client, "quiet-require-leader")
	// The lock's watch shares this stream, and so is on the victim too.
	client.Watcher = lockWatcher{watchQuietKey(context.Background(), client, "quiet")}
	session, err := concurrency.NewSession(client)
	if err != nil {
		panic(err)
	}
	if err := concurrency.NewMutex(session, path.Join("lock", prefix)).Lock(context.Background()); err != nil {
		report("gave-up", "lock", describe(err))
	} else {
		report("woken", "lock")
	}
}

// watchQuietKey returns the watcher once its stream is on the victim.
func watchQuietKey(ctx context.Context, client *clientv3.Client, name string) clientv3.Watcher {
	for ; ; pauseBeforeReopening() {
		watcher := clientv3.NewWatcher(client)
		responses := watcher.Watch(ctx, "quiet", clientv3.WithCreatedNotify())
		if created := <-responses; created.Err() == nil && created.Header.GetMemberId() == *victim {
			report("waiting", name)
			go awaitEvent(responses, name)
			return watcher
		}
		watcher.Close()
	}
}

func awaitEvent(responses clientv3.WatchChan, name string) {
	var err error
	for response := range responses {
		if len(response.Events) > 0 {
			report("woken", name)
			return
		}
		err = response.Err()
	}
	report("gave-up", name, "channel closed", describe(err))
}

// lockWatcher reports when the mutex has begun to wait.
type lockWatcher struct{ clientv3.Watcher }

func (watcher lockWatcher) Watch(ctx context.Context, key string, options ...clientv3.OpOption) clientv3.WatchChan {
	defer report("waiting", "lock")
	return watcher.Watcher.Watch(ctx, key, options...)
}
