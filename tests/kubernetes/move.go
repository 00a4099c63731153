package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
)

// move takes a Kubernetes from etcd to Dipper and back while it is used. No part of it is started again, and every informer follows.
func move(ctx context.Context, over stores, binaries string, nodes, pods int) error {
	if len(over) != 2 {
		return errors.New("a move needs two stores: Dipper, then etcd")
	}
	dipper, etcd := over[0], over[1]
	members, plane, end, err := begin(ctx, etcd, binaries)
	if err != nil {
		return err
	}
	defer end()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	watching, stopWatching := context.WithCancel(ctx)
	defer stopWatching()
	record, err := follow(watching, plane.config)
	if err != nil {
		return err
	}
	t := &trial{store: members, plane: plane, record: record, nodes: nodes, pods: pods}
	go t.remindNodes(ctx)
	writer, err := startWriter(ctx, plane.client)
	if err != nil {
		return err
	}
	defer writer.end()
	informers, err := startInformers(ctx, plane.config)
	if err != nil {
		return err
	}
	if err := t.take(ctx, step{"nodes come", (*trial).addNodes, nil}); err != nil {
		return err
	}
	for _, step := range []struct {
		step
		to      programs
		prepare preparation
		// Without a wait after the snapshot, idle watches resume before it, and end.
		endsWatches bool
	}{
		{step{"a deployment is scaled; the store moves to Dipper", (*trial).scale, nil}, dipper, followFirst, false},
		{step{"a rolling update; the store moves back to etcd", (*trial).update, nil}, etcd, restoreSnapshot, false},
		{step{"nodes are drained; one command moves the store to Dipper", (*trial).drain, nil}, dipper, startEmpty, true},
	} {
		next, err := t.store.newDestination(ctx, step.to, step.prepare)
		if err != nil {
			return fmt.Errorf("%s: %w", step.name, err)
		}
		// In the end these are the old members.
		defer next.stop()
		step.meanwhile = func(s *store, ctx context.Context) error { return s.moveTo(ctx, next, dipper.restorer) }
		if step.endsWatches {
			stopWatching()
		}
		writer.takeLongest()
		if err := errors.Join(t.take(ctx, step.step), informers.awaitEqual(ctx, allKeys(t.store))); err != nil {
			return fmt.Errorf("%s: %w", step.name, err)
		}
		fmt.Printf("      longest time without a write: %d ms\n", writer.takeLongest().Milliseconds())
	}
	requests, err := countRequests(ctx, plane.client)
	if err != nil {
		return err
	}
	fmt.Printf("API requests that failed: %d of %d\n", requests.failed, requests.answered)
	return plane.check()
}

// moveTo does what docs/operate/migrate.md says: new members follow on other ports, and then take the client ports of the old ones.
func (s *store) moveTo(ctx context.Context, next *store, dipperctl string) error {
	ctx, cancel := context.WithTimeout(ctx, stepWithin)
	defer cancel()
	command := exec.CommandContext(ctx, dipperctl, s.argumentsTo("move", next)...)
	command.Stdout, command.Stderr = os.Stdout, os.Stderr
	if err := command.Run(); err != nil {
		return fmt.Errorf("dipperctl move: %w", err)
	}
	for i, old := range s.members {
		s.end(old, (*process).kill)
		next.end(next.members[i], (*process).kill)
		next.members[i].client = old.client
	}
	*s, *next = *next, *s
	return s.startAll(ctx)
}
