package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"
)

const (
	moveSnapshot = "snapshot.db"
	// progressWithin is twice the members' --watch-progress-notify-interval, with etcd's jitter of 10%.
	progressWithin = 11 * time.Second
)

// move takes a Kubernetes from etcd to Dipper and back while it is used. No part of it is started again, and its watches go on.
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
	record, err := follow(ctx, plane.config)
	if err != nil {
		return err
	}
	t := &trial{store: members, plane: plane, record: record, nodes: nodes, pods: pods}
	go t.remindNodes(ctx)
	to := func(programs programs, flags ...string) func(*store, context.Context) error {
		return func(s *store, ctx context.Context) error { return s.moveTo(ctx, programs, dipper.restorer, flags) }
	}
	writer, err := startWriter(ctx, plane.client)
	if err != nil {
		return err
	}
	defer writer.end()
	for _, step := range []step{
		{"nodes come", (*trial).addNodes, nil},
		{"a deployment is scaled; the store moves to Dipper", (*trial).scale, to(dipper, "--follow")},
		{"a rolling update; the store moves back to etcd", (*trial).update, to(etcd)},
		{"nodes are drained", (*trial).drain, nil},
	} {
		if step.meanwhile != nil {
			if err := t.store.prepareMove(ctx); err != nil {
				return fmt.Errorf("%s: %w", step.name, err)
			}
		}
		if err := t.take(ctx, step); err != nil {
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

// prepareMove saves the snapshot, and waits until idle watches have passed its revision, as docs/operate/migrate.md says.
func (s *store) prepareMove(ctx context.Context) error {
	if err := s.save(ctx, filepath.Join(s.directory, moveSnapshot)); err != nil {
		return err
	}
	return sleep(ctx, progressWithin)
}

// moveTo does what docs/operate/migrate.md says: new members follow on other ports, and then take the client ports of the old ones.
func (s *store) moveTo(ctx context.Context, programs programs, dipperctl string, restoreFlags []string) error {
	next := &store{programs: programs, directory: s.directory, ca: s.ca}
	// In the end these are the old members.
	defer next.stop()
	for range members {
		if _, err := next.layOut(); err != nil {
			return err
		}
	}
	if err := next.restore(ctx, filepath.Join(s.directory, moveSnapshot), restoreFlags...); err != nil {
		return err
	}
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
