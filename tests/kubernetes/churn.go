package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/dynamic"
)

const (
	churnsEvery = 100 * time.Millisecond
	// Number of objects that a churn keeps before it deletes the oldest.
	churnedObjects = 20
)

// churnedKind describes the objects of one resource.
type churnedKind struct {
	resource schema.GroupVersionResource
	// JSON of a new object, without its name.
	object string
	// JSON merge patch, with a verb for the current time.
	patch string
}

var (
	podKind = churnedKind{
		schema.GroupVersionResource{Version: "v1", Resource: "pods"},
		`{"apiVersion":"v1","kind":"Pod","spec":{"schedulerName":"none","containers":[{"name":"web","image":"web:1"}]}}`,
		`{"metadata":{"annotations":{"changed":%q}}}`,
	}
	leaseKind = churnedKind{
		schema.GroupVersionResource{Group: "coordination.k8s.io", Version: "v1", Resource: "leases"},
		`{"apiVersion":"coordination.k8s.io/v1","kind":"Lease","spec":{"holderIdentity":"node","leaseDurationSeconds":40}}`,
		`{"spec":{"renewTime":%q}}`,
	}
	eventKind = churnedKind{
		schema.GroupVersionResource{Version: "v1", Resource: "events"},
		`{"apiVersion":"v1","kind":"Event","involvedObject":{"namespace":"` + shop + `"}}`,
		`{"message":%q}`,
	}
	configMapKind = churnedKind{
		schema.GroupVersionResource{Version: "v1", Resource: "configmaps"},
		`{"apiVersion":"v1","kind":"ConfigMap"}`,
		`{"data":{"changed":%q}}`,
	}
	orderKind = churnedKind{
		orderResource,
		`{"apiVersion":"shop.example.com/v1","kind":"Order"}`,
		`{"spec":{"changed":%q}}`,
	}
)

// churn creates, updates and deletes objects of one resource, one request at a time, and records the outcomes.
type churn struct {
	churnedKind
	objects dynamic.ResourceInterface
	// Oldest first. Only `run` uses it.
	live []*unstructured.Unstructured

	lock sync.Mutex
	// A deletion has version 0, because its response need not carry one.
	acknowledged []change
	outcomes     outcomes
}

// outcomes summarizes the writes of a period.
type outcomes struct {
	succeeded int
	failures  []error
	// Longest time between two successful writes.
	longest time.Duration
}

// run writes until `ctx` ends. It does not repeat a failed write.
func (c *churn) run(ctx context.Context) {
	last := time.Now()
	for i := 0; sleep(ctx, churnsEvery) == nil; i++ {
		written, err := c.write(ctx, i)
		c.lock.Lock()
		if err == nil {
			c.acknowledged = append(c.acknowledged, written)
			c.outcomes.succeeded++
			c.outcomes.longest = max(c.outcomes.longest, time.Since(last))
			last = time.Now()
		} else {
			c.outcomes.failures = append(c.outcomes.failures, err)
		}
		c.lock.Unlock()
	}
}

func (c *churn) write(ctx context.Context, i int) (change, error) {
	ctx, cancel := context.WithTimeout(ctx, writeMax)
	defer cancel()
	switch {
	case len(c.live) > churnedObjects:
		oldest := c.live[0]
		c.live = c.live[1:]
		return change{object: nameOf(oldest), isDeleted: true}, c.objects.Delete(ctx, oldest.GetName(), metav1.DeleteOptions{})
	case i%4 == 0 || len(c.live) == 0:
		created, err := c.create(ctx, fmt.Sprintf("churned-%d", i))
		if err != nil {
			return change{}, err
		}
		c.live = append(c.live, created)
		return changeOf(created)
	default:
		name := c.live[rand.IntN(len(c.live))].GetName()
		patch := fmt.Appendf(nil, c.patch, time.Now().UTC().Format(metav1.RFC3339Micro))
		patched, err := c.objects.Patch(ctx, name, types.MergePatchType, patch, metav1.PatchOptions{})
		if err != nil {
			return change{}, err
		}
		return changeOf(patched)
	}
}

func (c *churn) create(ctx context.Context, name string) (*unstructured.Unstructured, error) {
	object := &unstructured.Unstructured{}
	if err := object.UnmarshalJSON([]byte(c.object)); err != nil {
		return nil, err
	}
	object.SetName(name)
	return c.objects.Create(ctx, object, metav1.CreateOptions{})
}

func changeOf(object metav1.Object) (change, error) {
	version, err := strconv.ParseUint(object.GetResourceVersion(), 10, 64)
	return change{object: nameOf(object), version: version}, err
}

// takeOutcomes waits for one more successful write, so that a pause in progress counts, and then starts a new period.
func (c *churn) takeOutcomes(ctx context.Context) (outcomes, error) {
	before := len(c.writes())
	err := await(ctx, toldWithin, "a write succeeds", func(context.Context) (bool, error) { return len(c.writes()) > before, nil })
	c.lock.Lock()
	defer c.lock.Unlock()
	taken := c.outcomes
	c.outcomes = outcomes{}
	if err != nil && len(taken.failures) > 0 {
		err = fmt.Errorf("%w: %w", err, taken.failures[len(taken.failures)-1])
	}
	return taken, err
}

func (c *churn) writes() []change {
	c.lock.Lock()
	defer c.lock.Unlock()
	return slices.Clone(c.acknowledged)
}

// checkReceived fails unless the history has every acknowledged write exactly once, and is in order.
func (c *churn) checkReceived(ctx context.Context, h *history) error {
	acknowledged := c.writes()
	var missing []change
	err := await(ctx, toldWithin, "every acknowledged write is received", func(context.Context) (bool, error) {
		h.lock.Lock()
		defer h.lock.Unlock()
		received := map[change]bool{}
		last := uint64(0)
		for _, event := range h.changes {
			if event.version <= last {
				return false, fmt.Errorf("%+v was received after revision %d", event, last)
			}
			last = event.version
			if event.isDeleted {
				event.version = 0
			}
			received[event] = true
		}
		missing = slices.DeleteFunc(slices.Clone(acknowledged), func(written change) bool { return received[written] })
		return len(missing) == 0, h.ended
	})
	if err != nil && len(missing) > 0 {
		err = fmt.Errorf("%w: %d of %d are missing, first %+v", err, len(missing), len(acknowledged), missing[0])
	}
	return err
}
