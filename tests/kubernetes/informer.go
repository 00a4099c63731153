package main

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/tools/cache"
)

// informer is client-go's informer, with a record of the events that its handler received after the first list.
type informer struct {
	history
	relists atomic.Int64
	// Longest time between two events, and the time of the last one. The history's lock guards both.
	longest time.Duration
	last    time.Time
}

// startInformer returns once the informer has its first list. It runs until `ctx` ends.
func startInformer(ctx context.Context, objects dynamic.ResourceInterface, fieldSelector string) (*informer, error) {
	i := &informer{}
	source := &cache.ListWatch{
		ListWithContextFunc: func(ctx context.Context, options metav1.ListOptions) (runtime.Object, error) {
			i.relists.Add(1)
			options.FieldSelector = fieldSelector
			return objects.List(ctx, options)
		},
		WatchFuncWithContext: func(ctx context.Context, options metav1.ListOptions) (watch.Interface, error) {
			// A streaming list.
			if options.SendInitialEvents != nil && *options.SendInitialEvents {
				i.relists.Add(1)
			}
			options.FieldSelector = fieldSelector
			return objects.Watch(ctx, options)
		},
	}
	shared := cache.NewSharedInformer(source, &unstructured.Unstructured{}, 0)
	handler, err := shared.AddEventHandler(cache.ResourceEventHandlerDetailedFuncs{
		AddFunc: func(object any, isInFirstList bool) {
			if !isInFirstList {
				i.receive(object, watch.Added)
			}
		},
		UpdateFunc: func(_, object any) { i.receive(object, watch.Modified) },
		DeleteFunc: func(object any) { i.receive(object, watch.Deleted) },
	})
	if err != nil {
		return nil, err
	}
	go shared.RunWithContext(ctx)
	err = await(ctx, readyWithin, "the informer has synced", func(context.Context) (bool, error) { return handler.HasSynced(), nil })
	i.relists.Store(0)
	return i, err
}

func (i *informer) receive(object any, what watch.EventType) {
	typed, is := object.(metav1.Object)
	if !is {
		i.end(fmt.Errorf("the informer missed a deletion: %+v", object))
		return
	}
	event, err := changeOf(typed)
	if err != nil {
		i.end(err)
		return
	}
	event.isDeleted = what == watch.Deleted
	i.lock.Lock()
	defer i.lock.Unlock()
	i.changes = append(i.changes, event)
	if !i.last.IsZero() {
		i.longest = max(i.longest, time.Since(i.last))
	}
	i.last = time.Now()
}

// takeLongest returns the longest time without an event since the last call.
func (i *informer) takeLongest() time.Duration {
	i.lock.Lock()
	defer i.lock.Unlock()
	longest := i.longest
	i.longest = 0
	return longest
}
