package main

import (
	"context"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/metadata"
	"k8s.io/client-go/metadata/metadatainformer"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
)

// equalWithin allows for client-go's backoff of up to 60 s between two lists.
const equalWithin = 2 * time.Minute

// internalPrefixes are the keys that the API server stores for itself, and serves as no resource.
var internalPrefixes = []string{"/registry/masterleases/", "/registry/peerserverleases/", "/registry/ranges/"}

// informers are client-go's informers of every resource.
type informers struct {
	stores map[schema.GroupVersionResource]cache.Store
	// Number of lists after the first ones.
	relists atomic.Int64
}

// keyRange is the part of Kubernetes' keys that one store serves.
type keyRange struct {
	store    *store
	from, to string
}

// allKeys returns the ranges of a store that serves all resources.
func allKeys(s *store) []keyRange {
	return []keyRange{{s, "/registry/", clientv3.GetPrefixRangeEnd("/registry/")}}
}

// startInformers returns once all informers have their first list. They run until `ctx` ends.
func startInformers(ctx context.Context, config *rest.Config) (*informers, error) {
	client, err := metadata.NewForConfig(config)
	if err != nil {
		return nil, err
	}
	kinds, err := watchable(config)
	if err != nil {
		return nil, err
	}
	all := &informers{stores: map[schema.GroupVersionResource]cache.Store{}}
	countLists := func(options *metav1.ListOptions) {
		isStreamingList := options.SendInitialEvents != nil && *options.SendInitialEvents
		if isStreamingList || options.TimeoutSeconds == nil && options.Continue == "" {
			all.relists.Add(1)
		}
	}
	var synced []cache.InformerSynced
	for _, kind := range kinds {
		informer := metadatainformer.NewFilteredMetadataInformer(client, kind, "", 0, nil, countLists).Informer()
		all.stores[kind] = informer.GetStore()
		synced = append(synced, informer.HasSynced)
		go informer.RunWithContext(ctx)
	}
	waiting, cancel := context.WithTimeout(ctx, readyWithin)
	defer cancel()
	if !cache.WaitForCacheSync(waiting.Done(), synced...) {
		return nil, fmt.Errorf("not within %s: all informers have their first list", readyWithin)
	}
	all.relists.Store(0)
	return all, nil
}

// awaitEqual waits until the informers have exactly the objects and versions of the keys in `ranges`, and prints how long
// that took. It reads the stores themselves, because the API server's own cache could be as stale as an informer.
//
// Some objects change all the time, so each name must be equal at one of the comparisons, and not all at the same one.
func (i *informers) awaitEqual(ctx context.Context, ranges []keyRange) error {
	began := time.Now()
	var differing []string
	var stored, cached map[string][]string
	err := await(ctx, equalWithin, "every informer equals the store", func(ctx context.Context) (bool, error) {
		isFirst := stored == nil
		read, err := storedVersions(ctx, ranges)
		if err != nil {
			return false, err
		}
		stored, cached = read, i.versions()
		if isFirst {
			differing = slices.AppendSeq(slices.Collect(maps.Keys(stored)), maps.Keys(cached))
		}
		differing = slices.DeleteFunc(differing, func(name string) bool { return slices.Equal(stored[name], cached[name]) })
		return len(differing) == 0, nil
	})
	if err != nil {
		for _, name := range differing[:min(len(differing), 8)] {
			err = fmt.Errorf("%w\n%s is stored at %v, and cached at %v", err, name, stored[name], cached[name])
		}
		return err
	}
	fmt.Printf("      %d informers equal the store after %s, and %d lists\n",
		len(i.stores), time.Since(began).Round(100*time.Millisecond), i.relists.Swap(0))
	return nil
}

// versions returns the sorted resource versions of all cached objects, by their name.
func (i *informers) versions() map[string][]string {
	versions := map[string][]string{}
	for _, store := range i.stores {
		for _, cached := range store.List() {
			object := cached.(metav1.Object)
			versions[object.GetName()] = append(versions[object.GetName()], object.GetResourceVersion())
		}
	}
	for _, each := range versions {
		slices.Sort(each)
	}
	return versions
}

// storedVersions is like `versions`. A key ends with its object's name, and its revision is the resource version.
func storedVersions(ctx context.Context, ranges []keyRange) (map[string][]string, error) {
	versions := map[string][]string{}
	for _, keys := range ranges {
		client, err := keys.store.client(keys.store.urls()...)
		if err != nil {
			return nil, err
		}
		response, err := client.Get(ctx, keys.from, clientv3.WithRange(keys.to), clientv3.WithKeysOnly())
		client.Close()
		if err != nil {
			return nil, fmt.Errorf("reading the keys from %s: %w", keys.from, err)
		}
		for _, pair := range response.Kvs {
			key := string(pair.Key)
			if !slices.ContainsFunc(internalPrefixes, func(prefix string) bool { return strings.HasPrefix(key, prefix) }) {
				versions[path.Base(key)] = append(versions[path.Base(key)], fmt.Sprint(pair.ModRevision))
			}
		}
	}
	for _, each := range versions {
		slices.Sort(each)
	}
	return versions, nil
}
