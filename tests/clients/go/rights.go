package main

import (
	"context"
	"fmt"
	"os"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	watchers = 1000
	readers  = 4
)

// A reader is a program of its own, with one watch.
type reader struct {
	client *clientv3.Client
	watch  clientv3.WatchChan
	events []*clientv3.Event
}

// next gives the revision of the next event.
func (r *reader) next() int64 {
	for len(r.events) == 0 {
		response, isOpen := <-r.watch
		check(response.Err())
		equal(isOpen, true)
		r.events = response.Events
	}
	event := r.events[0]
	r.events = r.events[1:]
	return event.Kv.ModRevision
}

func readerName(number int) string { return fmt.Sprintf("reader%d", number%readers) }

func startReaders(ctx context.Context) []*reader {
	all := make([]*reader, watchers)
	var started sync.WaitGroup
	for first := range readers {
		started.Go(func() {
			for i := first; i < watchers; i += readers {
				client := must(login(readerName(i), "old", urls[i%len(urls)]))
				all[i] = &reader{client: client, watch: client.Watch(ctx, "seen/", clientv3.WithPrefix())}
			}
		})
	}
	started.Wait()
	return all
}

func allowSeen(ctx context.Context, client *clientv3.Client, role string) {
	must(client.RoleAdd(ctx, role))
	must(client.RoleGrantPermission(ctx, role, "seen/", clientv3.GetPrefixRangeEnd("seen/"), clientv3.PermissionType(clientv3.PermRead)))
	for i := range readers {
		must(client.UserGrantRole(ctx, readerName(i), role))
	}
}

// A watch tells each event once, whatever happens to users and passwords, as long as its client has the password and its
// user may see the events.
func watchesOfUsers(ctx context.Context, client *clientv3.Client) {
	addRoot(ctx, client)
	for i := range readers {
		must(client.UserAdd(ctx, readerName(i), "old"))
	}
	allowSeen(ctx, client, "one")
	root := must(login("root", "secret", urls...))
	defer root.Close()
	must(client.Put(ctx, "seen/before", "no watch sees it"))
	// The client resumes a watch that has had no event at the revision of its creation, as it does when etcd restarts.
	must(client.Put(ctx, "unseen", "the revision at which the watches are created"))
	all := startReaders(ctx)

	// Events before, during and after a change.
	over := func(change func()) {
		revisions := []int64{must(root.Put(ctx, "seen/a", "before")).Header.Revision}
		done := make(chan struct{})
		go func() {
			defer close(done)
			change()
		}()
		for isOver := false; !isOver; {
			select {
			case <-done:
				isOver = true
			default:
			}
			revisions = append(revisions, must(root.Put(ctx, "seen/a", "meanwhile")).Header.Revision)
		}
		for _, reader := range all {
			for _, revision := range revisions {
				equal(reader.next(), revision)
			}
		}
	}
	over(func() { must(client.AuthEnable(ctx)) })
	over(func() {
		// Even the same password ends the streams on Dipper, so every client has to log in and resume.
		for i := range readers {
			must(root.UserChangePassword(ctx, readerName(i), "old"))
		}
	})
	over(func() {
		allowSeen(ctx, root, "other")
		must(root.RoleDelete(ctx, "one"))
	})

	must(root.UserRevokeRole(ctx, readerName(0), "other"))
	last := must(root.Put(ctx, "seen/a", "last")).Header.Revision
	for i, reader := range all {
		// etcd lets a user see what he once was allowed to.
		if i%readers == 0 && os.Getenv("SERVER") != "etcd" {
			_, isOpen := <-reader.watch
			equal(isOpen, false)
		} else {
			equal(reader.next(), last)
		}
	}
	must(root.AuthDisable(ctx))
	for _, reader := range all {
		check(reader.client.Close())
	}
	removeUsers(ctx, client)
}
