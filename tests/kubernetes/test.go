package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
)

// A fault comes when a step is under way.
const faultAfter = 2 * time.Second

// result is what one store has shown.
type result struct {
	name     string
	requests *requests
	longest  time.Duration
	failed   int
	spent    time.Duration
	memory   int64
	took     time.Duration
}

// test fails with the first store. How far another one gets beside it is a result.
func test(ctx context.Context, over stores, binaries string, nodes, pods int) error {
	var results []*result
	var failure error
	for i, programs := range over {
		fmt.Printf("%s: %d nodes, %d pods\n", programs.name, nodes, pods)
		result, err := try(ctx, programs, binaries, nodes, pods)
		if result != nil {
			results = append(results, result)
		}
		if err != nil {
			err = fmt.Errorf("%s: %w", programs.name, err)
			fmt.Println(err)
		}
		if i == 0 {
			failure = err
		}
	}
	print(results)
	return errors.Join(failure, ctx.Err())
}

// try also returns what was measured until a step failed.
func try(ctx context.Context, over programs, binaries string, nodes, pods int) (*result, error) {
	store, plane, end, err := begin(ctx, over, binaries)
	if err != nil {
		return nil, err
	}
	defer end()
	watching, stop := context.WithCancel(ctx)
	defer stop()
	record, err := follow(watching, plane.config)
	if err != nil {
		return nil, err
	}
	t := &trial{store: store, plane: plane, record: record, nodes: nodes, pods: pods}
	go t.remindNodes(watching)
	began := time.Now()
	writer, err := startWriter(ctx, plane.client)
	if err != nil {
		return nil, err
	}
	var failure error
	for _, step := range steps {
		if err := t.take(ctx, step); err != nil {
			failure = fmt.Errorf("%s: %w", step.name, err)
			break
		}
	}
	r := &result{name: over.name, longest: writer.end(), failed: writer.failed, took: time.Since(began)}
	r.spent, r.memory = store.used()
	if r.requests, err = countRequests(ctx, plane.client); err != nil {
		return nil, errors.Join(failure, err)
	}
	if failure != nil {
		return r, failure
	}
	stop()
	restore := step{name: "a backup is saved and restored", run: (*trial).restore}
	if err := t.take(ctx, restore); err != nil {
		return r, fmt.Errorf("%s: %w", restore.name, err)
	}
	return r, nil
}

// take runs a step with what befalls the store, and compares all that the API server says with what it has said.
func (t *trial) take(ctx context.Context, step step) error {
	began := time.Now()
	hurt := make(chan error, 1)
	go func() {
		if step.meanwhile == nil {
			hurt <- nil
			return
		}
		err := sleep(ctx, faultAfter)
		if err == nil {
			err = step.meanwhile(t.store, ctx)
		}
		hurt <- err
	}()
	if err := errors.Join(step.run(t, ctx), <-hurt); err != nil {
		return err
	}
	took := time.Since(began)
	if t.record.ctx.Err() != nil {
		// Its watches have ended with the API server that was asked; a new one begins.
		record, err := follow(ctx, t.plane.config)
		if err != nil {
			return err
		}
		t.record = record
	}
	objects, err := t.record.compare(ctx)
	if err != nil {
		return err
	}
	if err := t.store.compare(ctx); err != nil {
		return err
	}
	fmt.Printf("  ok  %5.1f s  %s: %d objects are as they were watched\n", took.Seconds(), step.name, objects)
	return nil
}

// print writes the table, a column for each store.
func print(results []*result) {
	row := func(name string, cell func(*result) string) {
		fmt.Printf("| %s |", name)
		for _, r := range results {
			fmt.Printf(" %s |", cell(r))
		}
		fmt.Println()
	}
	row("", func(r *result) string { return r.name })
	row("---", func(*result) string { return "---:" })
	row("API requests that failed", func(r *result) string { return fmt.Sprintf("%d of %d", r.requests.failed, r.requests.answered) })
	row("longest time without a write, ms", func(r *result) string { return fmt.Sprint(r.longest.Milliseconds()) })
	verbs := map[string]bool{}
	for _, r := range results {
		for verb := range r.requests.p99 {
			verbs[verb] = true
		}
	}
	for _, verb := range slices.Sorted(maps.Keys(verbs)) {
		row("p99 of "+verb+", ms", func(r *result) string { return fmt.Sprintf("%.0f", 1000*r.requests.p99[verb]) })
	}
	row("processor time of the store, s", func(r *result) string { return fmt.Sprintf("%.0f", r.spent.Seconds()) })
	row("most memory of a member, MB", func(r *result) string { return fmt.Sprint(r.memory / 1_000_000) })
	row("minutes", func(r *result) string { return fmt.Sprintf("%.1f", r.took.Minutes()) })
}
