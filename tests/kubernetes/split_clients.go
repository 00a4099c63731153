package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/dynamic"
)

// splitClients are the clients of Kubernetes that run through a whole split.
type splitClients struct {
	// Watches of every resource.
	record    *record
	informers *informers
	workloads []*workload
}

// workload is the writer of one resource, and the informers that observe it.
type workload struct {
	*churn
	busy *informer
	// Receives only bookmarks, like the kubelet of a quiet node.
	idle *informer
}

// startSplitClients creates `pods` pods that never change, and a custom resource, and starts the watches. They run until `ctx` ends.
func startSplitClients(ctx context.Context, plane *controlPlane, pods int) (*splitClients, error) {
	core := plane.client.CoreV1()
	space := &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: shop}}
	if _, err := core.Namespaces().Create(ctx, space, metav1.CreateOptions{}); err != nil {
		return nil, err
	}
	err := await(ctx, stepWithin, "pods have a service account", func(ctx context.Context) (bool, error) {
		_, err := core.ServiceAccounts(shop).Get(ctx, "default", metav1.GetOptions{})
		return err == nil, plane.check()
	})
	if err != nil {
		return nil, err
	}
	client, err := dynamic.NewForConfig(plane.config)
	if err != nil {
		return nil, err
	}
	resting := &churn{churnedKind: podKind, objects: client.Resource(podKind.resource).Namespace(shop)}
	err = parallel(ctx, pods, func(i int) error {
		_, err := resting.create(ctx, fmt.Sprintf("resting-%d", i))
		return err
	})
	if err != nil {
		return nil, err
	}
	c := &splitClients{}
	if c.record, err = follow(ctx, plane.config); err != nil {
		return nil, err
	}
	return c, (&trial{plane: plane, record: c.record}).useCustomResources(ctx)
}

// startWorkloads starts the writers and the informers. They run until `ctx` ends.
func (c *splitClients) startWorkloads(ctx context.Context, plane *controlPlane) error {
	client, err := dynamic.NewForConfig(plane.config)
	if err != nil {
		return err
	}
	for _, kind := range []churnedKind{podKind, leaseKind, eventKind, configMapKind, orderKind} {
		w := &workload{churn: &churn{churnedKind: kind, objects: client.Resource(kind.resource).Namespace(shop)}}
		if w.busy, err = startInformer(ctx, w.objects, ""); err != nil {
			return err
		}
		if w.idle, err = startInformer(ctx, w.objects, "metadata.name=absent"); err != nil {
			return err
		}
		go w.run(ctx)
		c.workloads = append(c.workloads, w)
	}
	c.informers, err = startInformers(ctx, plane.config)
	return err
}

// check prints what each workload saw since the last call. Only the writes of the `paused` resource may have failed.
func (c *splitClients) check(ctx context.Context, paused string) error {
	var failures []error
	for _, w := range c.workloads {
		if err := c.checkWorkload(ctx, w, paused); err != nil {
			failures = append(failures, fmt.Errorf("%s: %w", w.resource.Resource, err))
		}
	}
	_, err := c.record.compare(ctx)
	return errors.Join(append(failures, err)...)
}

// checkWrites is like `check`, for a step in which any watch may end.
func (c *splitClients) checkWrites(ctx context.Context, paused string) error {
	var failures []error
	for _, w := range c.workloads {
		if err := w.checkOutcomes(ctx, paused); err != nil {
			failures = append(failures, fmt.Errorf("%s: %w", w.resource.Resource, err))
		}
	}
	return errors.Join(failures...)
}

func (w *workload) checkOutcomes(ctx context.Context, paused string) error {
	outcomes, err := w.takeOutcomes(ctx)
	if err != nil {
		return err
	}
	fmt.Printf("      %-10s %5d writes, %3d failed; longest time without a write %s, without an event %s; %d relists so far\n",
		w.resource.Resource, outcomes.succeeded, len(outcomes.failures),
		outcomes.longest.Round(time.Millisecond), w.busy.takeLongest().Round(time.Millisecond), w.relists())
	if len(outcomes.failures) > 0 {
		if w.resource.Resource != paused {
			return fmt.Errorf("a write failed: %w", outcomes.failures[0])
		}
		fmt.Printf("      first failure: %v\n", outcomes.failures[0])
	}
	return nil
}

func (w *workload) relists() int64 { return w.busy.relists.Load() + w.idle.relists.Load() }

func (c *splitClients) checkWorkload(ctx context.Context, w *workload, paused string) error {
	if err := w.checkOutcomes(ctx, paused); err != nil {
		return err
	}
	if err := w.checkReceived(ctx, c.record.kinds[w.resource]); err != nil {
		return fmt.Errorf("watch: %w", err)
	}
	// Events have no watch cache. The source's error therefore reaches their informers, which list again.
	if w.churnedKind == eventKind {
		return nil
	}
	if relists := w.relists(); relists > 0 {
		return fmt.Errorf("the informers listed again %d times", relists)
	}
	if err := w.checkReceived(ctx, &w.busy.history); err != nil {
		return fmt.Errorf("informer: %w", err)
	}
	return nil
}
