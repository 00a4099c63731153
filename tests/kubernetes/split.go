package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
)

// cacheWarmsWithin is how long a new API server must run before it can resume every watch of another one. An idle watch
// advances only with its bookmark, once a minute.
const cacheWarmsWithin = 75 * time.Second

// shard is a resource that moves to its own cluster.
type shard struct {
	// As in --etcd-servers-overrides.
	group, resource string
	store           *store
	isMoved         bool
}

func (s *shard) prefix() string { return "/registry/" + s.resource + "/" }

// splitTrial is a control plane with two API servers behind a load balancer.
type splitTrial struct {
	plane    *controlPlane
	balancer *balancer
	// `a` serves the clients until a move, and `b` after it.
	a, b    *apiServer
	shards  []*shard
	clients *splitClients
}

// split follows docs/operate/split.md for pods, leases and events while they are in use, and then moves the pods back.
func split(ctx context.Context, dipper programs, binaries string, pods int) error {
	directory, err := os.MkdirTemp("", "dipper-kubernetes-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(directory)
	source, err := startStore(ctx, dipper, directory)
	if err != nil {
		return err
	}
	defer source.stop()
	plane, err := newControlPlane(binaries, directory, source)
	if err != nil {
		return err
	}
	t := &splitTrial{plane: plane}
	defer t.stop()
	if err := t.start(ctx); err != nil {
		return err
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	if t.clients, err = startSplitClients(ctx, plane, pods); err != nil {
		return err
	}
	if err := errors.Join(t.loadCustomResources(ctx, t.a), t.loadCustomResources(ctx, t.b)); err != nil {
		return err
	}
	if err := t.clients.startWorkloads(ctx, plane); err != nil {
		return err
	}
	// Leases move while the source has an old copy of the pods, and events after it has removed both.
	for _, round := range [][]*shard{
		{{resource: "pods"}, {group: "coordination.k8s.io", resource: "leases"}},
		{{resource: "events"}},
	} {
		for _, s := range round {
			if err := t.moveOut(ctx, s); err != nil {
				return fmt.Errorf("moving %s: %w", s.resource, err)
			}
		}
		if err := t.step(ctx, "the old copies are removed", "", t.removeCopies); err != nil {
			return err
		}
	}
	if err := t.moveBack(ctx, t.shards[0]); err != nil {
		return fmt.Errorf("moving the pods back: %w", err)
	}
	return nil
}

func (t *splitTrial) start(ctx context.Context) error {
	ports, err := freePorts(2)
	if err != nil {
		return err
	}
	t.a = &apiServer{name: "a", port: ports[0]}
	t.b = &apiServer{name: "b", port: ports[1]}
	if t.balancer, err = startBalancer(t.plane.directory, t.plane.port, t.a, t.b); err != nil {
		return err
	}
	for _, server := range []*apiServer{t.a, t.b} {
		if err := t.startAPI(ctx, server); err != nil {
			return err
		}
	}
	return t.plane.startControllers()
}

// startAPI starts an API server with an override for each shard so far, and waits until the balancer could use it.
func (t *splitTrial) startAPI(ctx context.Context, server *apiServer) (err error) {
	flags := []string{"--shutdown-watch-termination-grace-period=5s"}
	var overrides []string
	for _, s := range t.shards {
		overrides = append(overrides, s.group+"/"+s.resource+"#"+strings.Join(s.store.urls(), ";"))
	}
	if len(overrides) > 0 {
		flags = append(flags, "--etcd-servers-overrides="+strings.Join(overrides, ","))
	}
	if server.process, err = t.plane.launchAPI("kube-apiserver-"+server.name, server.port, flags...); err != nil {
		return err
	}
	if err := t.plane.awaitAPI(ctx, server.process, server.port); err != nil {
		return err
	}
	if err := t.loadCustomResources(ctx, server); err != nil {
		return err
	}
	return t.balancer.awaitHealthy(ctx, server)
}

// loadCustomResources makes an API server build its watch caches of custom resources. It does that only at the first request
// for each, and cannot resume a watch from before then.
func (t *splitTrial) loadCustomResources(ctx context.Context, server *apiServer) error {
	if t.clients == nil {
		return nil
	}
	config := rest.CopyConfig(t.plane.config)
	config.Host = fmt.Sprintf("https://127.0.0.1:%d", server.port)
	client, err := dynamic.NewForConfig(config)
	if err != nil {
		return err
	}
	return await(ctx, readyWithin, server.name+" serves orders", func(ctx context.Context) (bool, error) {
		_, err := client.Resource(orderResource).List(ctx, metav1.ListOptions{Limit: 1})
		return err == nil, nil
	})
}

func (t *splitTrial) moveOut(ctx context.Context, s *shard) error {
	err := t.step(ctx, "b is prepared for "+s.resource, "", func(ctx context.Context) error { return t.prepare(ctx, s) })
	if err != nil {
		return err
	}
	err = t.step(ctx, s.resource+" move", s.resource, func(ctx context.Context) error { return t.switchOver(ctx, s) })
	if err != nil {
		return err
	}
	return t.step(ctx, "a returns", "", func(ctx context.Context) error {
		if err := t.startAPI(ctx, t.a); err != nil {
			return err
		}
		return errors.Join(sleep(ctx, cacheWarmsWithin), t.balancer.admit(t.a))
	})
}

// step runs `do`, and checks what the clients saw meanwhile. Only the writes of the `paused` resource may fail.
func (t *splitTrial) step(ctx context.Context, name, paused string, do func(context.Context) error) error {
	fmt.Println(name)
	err := do(ctx)
	if err == nil {
		err = errors.Join(t.clients.check(ctx, paused), t.clients.informers.awaitEqual(ctx, t.keyRanges()))
	}
	if err = errors.Join(err, t.plane.check()); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}

// prepare makes a following cluster, and restarts `b` on it, without clients.
func (t *splitTrial) prepare(ctx context.Context, s *shard) error {
	source := t.plane.store
	s.store = &store{programs: source.programs, directory: source.directory, ca: source.ca}
	t.shards = append(t.shards, s)
	for range members {
		if _, err := s.store.layOut(); err != nil {
			return err
		}
	}
	follower, err := startFollowing(ctx, source, s.store, "--prefix="+s.prefix())
	if err != nil {
		return err
	}
	defer follower.stop()
	if err := t.balancer.drain(t.b); err != nil {
		return err
	}
	t.b.process.stop()
	if err := t.startAPI(ctx, t.b); err != nil {
		return err
	}
	if err := sleep(ctx, cacheWarmsWithin); err != nil {
		return err
	}
	if !follower.runs() {
		return follower.died()
	}
	return nil
}

// switchOver moves the keys, and sends the clients from `a` to `b`.
func (t *splitTrial) switchOver(ctx context.Context, s *shard) error {
	if err := t.plane.store.dipperctl(ctx, t.arguments("move", s)); err != nil {
		return err
	}
	s.isMoved = true
	return t.switchToB()
}

func (t *splitTrial) switchToB() error {
	if err := errors.Join(t.balancer.admit(t.b), t.balancer.drain(t.a)); err != nil {
		return err
	}
	t.a.process.stop()
	return nil
}

// moveBack returns a resource to the source. No API server can be prepared for that, so informers may list again.
func (t *splitTrial) moveBack(ctx context.Context, s *shard) error {
	fmt.Println(s.resource + " move back")
	if err := t.balancer.drain(t.b); err != nil {
		return err
	}
	t.b.process.stop()
	if err := s.store.dipperctl(ctx, append(s.store.argumentsTo("move", t.plane.store), "--prefix="+s.prefix(), "--yes")); err != nil {
		return err
	}
	defer s.store.stop()
	t.shards = slices.DeleteFunc(t.shards, func(other *shard) bool { return other == s })
	if err := t.startAPI(ctx, t.b); err != nil {
		return err
	}
	if err := t.switchToB(); err != nil {
		return err
	}
	return errors.Join(
		t.clients.informers.awaitEqual(ctx, t.keyRanges()), t.clients.checkWrites(ctx, s.resource), t.plane.check(), t.plane.store.compare(ctx))
}

// keyRanges returns the keys that each store serves.
func (t *splitTrial) keyRanges() []keyRange {
	moved := slices.DeleteFunc(slices.Clone(t.shards), func(s *shard) bool { return !s.isMoved })
	slices.SortFunc(moved, func(a, b *shard) int { return strings.Compare(a.prefix(), b.prefix()) })
	var ranges []keyRange
	rest := allKeys(t.plane.store)[0]
	for _, s := range moved {
		end := clientv3.GetPrefixRangeEnd(s.prefix())
		ranges = append(ranges, keyRange{rest.store, rest.from, s.prefix()}, keyRange{s.store, s.prefix(), end})
		rest.from = end
	}
	return append(ranges, rest)
}

func (t *splitTrial) removeCopies(ctx context.Context) error {
	for _, s := range t.shards {
		if err := t.plane.store.dipperctl(ctx, append(t.arguments("move", s), "--remove-copy")); err != nil {
			return err
		}
		if err := s.store.compare(ctx); err != nil {
			return err
		}
	}
	client, _, err := t.plane.store.present(ctx)
	if err != nil {
		return err
	}
	defer client.Close()
	remaining, err := client.Get(ctx, "/registry/", clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return fmt.Errorf("listing the source: %w", err)
	}
	for _, s := range t.shards {
		for _, pair := range remaining.Kvs {
			if strings.HasPrefix(string(pair.Key), s.prefix()) {
				return fmt.Errorf("the source still has %s", pair.Key)
			}
		}
		if _, err := client.Put(ctx, s.prefix()+"late", ""); err == nil {
			return fmt.Errorf("the source accepts a write to %s", s.prefix())
		}
	}
	return t.plane.store.compare(ctx)
}

// arguments returns those of a `dipperctl` command from the source to a shard.
func (t *splitTrial) arguments(command string, s *shard) []string {
	return append(t.plane.store.argumentsTo(command, s.store), "--prefix="+s.prefix())
}

func (t *splitTrial) stop() {
	t.plane.stop()
	for _, server := range []*apiServer{t.a, t.b} {
		if server != nil && server.process != nil {
			server.process.kill()
		}
	}
	if t.balancer != nil && t.balancer.process != nil {
		t.balancer.process.kill()
	}
	for _, s := range t.shards {
		s.store.stop()
	}
}
