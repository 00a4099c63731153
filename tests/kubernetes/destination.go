package main

import (
	"context"
	"path/filepath"
	"time"
)

// progressWithin is twice the members' --watch-progress-notify-interval, with etcd's jitter of 10%.
const progressWithin = 11 * time.Second

// preparation starts the destination of a move, in one of the ways of docs/operate/migrate.md.
type preparation func(ctx context.Context, source, destination *store) error

// newDestination starts members of `programs` with this store's CA.
func (s *store) newDestination(ctx context.Context, programs programs, prepare preparation) (*store, error) {
	next := &store{programs: programs, directory: s.directory, ca: s.ca}
	for range members {
		if _, err := next.layOut(); err != nil {
			return nil, err
		}
	}
	if err := prepare(ctx, s, next); err != nil {
		next.stop()
		return nil, err
	}
	return next, nil
}

// startEmpty leaves the copy to `move`.
func startEmpty(ctx context.Context, _, destination *store) error {
	return destination.startAll(ctx)
}

// followFirst fills the destination, and follows until idle watches have passed the revision of that copy.
func followFirst(ctx context.Context, source, destination *store) error {
	follower, err := startFollowing(ctx, source, destination)
	if err != nil {
		return err
	}
	defer follower.stop()
	return sleep(ctx, progressWithin)
}

// restoreSnapshot starts an etcd, which `move` cannot fill, and waits like `followFirst`.
func restoreSnapshot(ctx context.Context, source, destination *store) error {
	snapshot := filepath.Join(source.directory, "snapshot.db")
	if err := source.save(ctx, snapshot); err != nil {
		return err
	}
	if err := destination.restore(ctx, snapshot); err != nil {
		return err
	}
	return sleep(ctx, progressWithin)
}

// startFollowing starts an empty Dipper and `dipperctl follow`, and returns that once it has filled the destination.
func startFollowing(ctx context.Context, source, destination *store, flags ...string) (*process, error) {
	if err := destination.startAll(ctx); err != nil {
		return nil, err
	}
	client, empty, err := destination.present(ctx)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	arguments := append(source.argumentsTo("follow", destination), flags...)
	follower, err := start(source.directory, "follow-"+destination.members[0].name, destination.restorer, arguments...)
	if err != nil {
		return nil, err
	}
	err = await(ctx, stepWithin, "the destination is filled", func(ctx context.Context) (bool, error) {
		if !follower.runs() {
			return false, follower.died()
		}
		response, err := client.Get(ctx, "/registry/health")
		return err == nil && response.Header.Revision > empty, nil
	})
	if err != nil {
		follower.stop()
		return nil, err
	}
	return follower, nil
}
