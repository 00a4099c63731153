package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/discovery"
	"k8s.io/client-go/metadata"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	watchtools "k8s.io/client-go/tools/watch"
	"k8s.io/client-go/util/workqueue"
)

const (
	listsAtOnce = 4
	// How long a watch may lag behind a list.
	toldWithin = 30 * time.Second
)

// record is what the API server has said of every object: a list of each kind, and from then on its watch. Whatever it says
// later has to agree with that.
type record struct {
	client metadata.Interface
	ctx    context.Context
	kinds  map[schema.GroupVersionResource]*history
}

// history is one kind's objects at a revision, and the changes behind it.
type history struct {
	lock    sync.Mutex
	state   map[string]uint64
	changes []change
	// Why its watch has ended, which it must not.
	ended error
}

type change struct {
	object    string
	version   uint64
	isDeleted bool
}

// follow begins a record, which ends with `ctx`.
func follow(ctx context.Context, config *rest.Config) (*record, error) {
	client, err := metadata.NewForConfig(config)
	if err != nil {
		return nil, err
	}
	kinds, err := watchable(config)
	if err != nil {
		return nil, err
	}
	r := &record{client: client, ctx: ctx, kinds: map[schema.GroupVersionResource]*history{}}
	for _, kind := range kinds {
		if err := r.add(kind); err != nil {
			return nil, err
		}
	}
	return r, nil
}

// watchable are the kinds that can be listed and watched, each in the version that the server prefers.
func watchable(config *rest.Config) ([]schema.GroupVersionResource, error) {
	client, err := discovery.NewDiscoveryClientForConfig(config)
	if err != nil {
		return nil, err
	}
	groups, err := discovery.ServerPreferredResources(client)
	if err != nil {
		return nil, err
	}
	groups = discovery.FilteredBy(discovery.SupportsAllVerbs{Verbs: []string{"list", "watch"}}, groups)
	found, err := discovery.GroupVersionResources(groups)
	if err != nil {
		return nil, err
	}
	// The same objects are served as those of the core group.
	delete(found, schema.GroupVersionResource{Group: "events.k8s.io", Version: "v1", Resource: "events"})
	return slices.Collect(maps.Keys(found)), nil
}

func (r *record) add(kind schema.GroupVersionResource) error {
	list, err := r.client.Resource(kind).List(r.ctx, metav1.ListOptions{})
	if err != nil {
		return fmt.Errorf("listing %s: %w", kind, err)
	}
	state, err := versions(list)
	if err != nil {
		return err
	}
	open := func(ctx context.Context, options metav1.ListOptions) (watch.Interface, error) {
		options.AllowWatchBookmarks = true
		return r.client.Resource(kind).Watch(ctx, options)
	}
	changes, err := watchtools.NewRetryWatcherWithContext(r.ctx, list.ResourceVersion, &cache.ListWatch{WatchFuncWithContext: open})
	if err != nil {
		return fmt.Errorf("watching %s: %w", kind, err)
	}
	h := &history{state: state}
	r.kinds[kind] = h
	go h.read(changes.ResultChan())
	return nil
}

func (h *history) read(events <-chan watch.Event) {
	last := uint64(0)
	for event := range events {
		if event.Type == watch.Bookmark {
			continue
		}
		object, is := event.Object.(*metav1.PartialObjectMetadata)
		if !is {
			h.end(fmt.Errorf("its watch said %s: %+v", event.Type, event.Object))
			return
		}
		version, err := strconv.ParseUint(object.ResourceVersion, 10, 64)
		if err == nil && version < last {
			err = fmt.Errorf("its watch went back from revision %d to %d", last, version)
		}
		if err != nil {
			h.end(err)
			return
		}
		last = version
		h.lock.Lock()
		h.changes = append(h.changes, change{nameOf(object), version, event.Type == watch.Deleted})
		h.lock.Unlock()
	}
	h.end(errors.New("its watch has ended"))
}

func (h *history) end(why error) {
	h.lock.Lock()
	defer h.lock.Unlock()
	h.ended = why
}

// at is each object's version as of a revision, by what was watched so far.
func (h *history) at(revision uint64) (map[string]uint64, error) {
	h.lock.Lock()
	defer h.lock.Unlock()
	state := maps.Clone(h.state)
	for _, change := range h.changes {
		if change.version > revision {
			break
		}
		if change.isDeleted {
			delete(state, change.object)
		} else {
			state[change.object] = change.version
		}
	}
	return state, h.ended
}

// compare fails if a list of any kind is not what the watches have told.
func (r *record) compare(ctx context.Context) (int, error) {
	kinds, objects := slices.Collect(maps.Keys(r.kinds)), make([]int, len(r.kinds))
	failures := make([]error, len(kinds))
	workqueue.ParallelizeUntil(ctx, listsAtOnce, len(kinds), func(i int) {
		objects[i], failures[i] = r.compareKind(ctx, kinds[i])
	})
	total := 0
	for _, count := range objects {
		total += count
	}
	return total, errors.Join(append(failures, ctx.Err())...)
}

func (r *record) compareKind(ctx context.Context, kind schema.GroupVersionResource) (int, error) {
	list, err := r.client.Resource(kind).List(ctx, metav1.ListOptions{})
	if err != nil {
		return 0, fmt.Errorf("listing %s: %w", kind, err)
	}
	listed, err := versions(list)
	if err != nil {
		return 0, err
	}
	revision, err := strconv.ParseUint(list.ResourceVersion, 10, 64)
	if err != nil {
		return 0, err
	}
	var watched map[string]uint64
	err = await(ctx, toldWithin, "its watch has told what a list says", func(context.Context) (bool, error) {
		var ended error
		watched, ended = r.kinds[kind].at(revision)
		return maps.Equal(listed, watched), ended
	})
	if err != nil {
		return 0, fmt.Errorf("%s at revision %d: %w: %s", kind, revision, err, difference(listed, watched))
	}
	return len(listed), nil
}

// difference names a few of the objects that are not the same in both.
func difference(listed, watched map[string]uint64) string {
	var words []string
	for object, version := range listed {
		if watched[object] != version {
			words = append(words, fmt.Sprintf("%s is listed at %d and was watched at %d", object, version, watched[object]))
		}
	}
	for object, version := range watched {
		if _, is := listed[object]; !is {
			words = append(words, fmt.Sprintf("%s was watched at %d and is not listed", object, version))
		}
	}
	return fmt.Sprintf("%d differ: %s", len(words), strings.Join(words[:min(len(words), 5)], "; "))
}

func versions(list *metav1.PartialObjectMetadataList) (map[string]uint64, error) {
	found := make(map[string]uint64, len(list.Items))
	for i := range list.Items {
		version, err := strconv.ParseUint(list.Items[i].ResourceVersion, 10, 64)
		if err != nil {
			return nil, err
		}
		found[nameOf(&list.Items[i])] = version
	}
	return found, nil
}

// nameOf tells an object from one of the same name that came later.
func nameOf(object metav1.Object) string {
	return fmt.Sprintf("%s/%s (%s)", object.GetNamespace(), object.GetName(), object.GetUID())
}
