package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/dynamic"
)

// staysClosedFor outlasts the 10 s after which the controller manager and the scheduler give up their leadership.
const staysClosedFor = 20 * time.Second

var orderResource = schema.GroupVersionResource{Group: "shop.example.com", Version: "v1", Resource: "orders"}

// restoreTrial is a control plane whose store writes an archive, and the clients that run through all restores.
type restoreTrial struct {
	*trial
	archive   string
	informers *informers
	writer    *writer
	kubelet   *kubelet
}

// restore takes a running Kubernetes back to a time, first with one command, and then with one that is killed halfway. No
// API server is restarted. For comparison, it ends with `snapshot restore`, which needs everything stopped.
func restore(ctx context.Context, dipper programs, binaries string, nodes, pods int) error {
	archive, err := os.MkdirTemp("", "dipper-kubernetes-archive-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(archive)
	// The members inherit this variable, which sets --backup-to.
	if err := os.Setenv("ETCD_BACKUP_TO", archive); err != nil {
		return err
	}
	members, plane, end, err := begin(ctx, dipper, binaries)
	if err != nil {
		return err
	}
	defer end()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	t := &restoreTrial{trial: &trial{store: members, plane: plane, nodes: nodes, pods: pods}, archive: archive}
	if err := t.start(ctx); err != nil {
		return err
	}
	defer func() { t.kubelet.stop() }()
	for _, way := range []struct {
		name string
		run  func(ctx context.Context, at string) error
	}{
		{"dipperctl restore", t.restoreLive},
		{"dipperctl restore is killed after its commit, during a long pause", t.restoreWithKill},
		{"snapshot restore, with all processes stopped", t.restoreOffline},
	} {
		fmt.Println(way.name)
		if err := t.goBack(ctx, way.run); err != nil {
			return fmt.Errorf("%s: %w", way.name, err)
		}
	}
	return nil
}

// start creates nodes, a deployment and custom resources, and starts the clients.
func (t *restoreTrial) start(ctx context.Context) (err error) {
	go t.remindNodes(ctx)
	if t.record, err = follow(ctx, t.plane.config); err != nil {
		return err
	}
	for _, create := range []func(context.Context) error{t.addNodes, t.scale, t.useCustomResources} {
		if err := create(ctx); err != nil {
			return err
		}
	}
	if t.writer, err = startWriter(ctx, t.plane.client); err != nil {
		return err
	}
	if t.informers, err = startInformers(ctx, t.plane.config); err != nil {
		return err
	}
	t.kubelet = startKubelet(ctx, t.plane)
	return nil
}

// goBack changes objects, undoes that with `restore`, and checks that the clients and the controllers have followed.
func (t *restoreTrial) goBack(ctx context.Context, restore func(ctx context.Context, at string) error) error {
	before, err := t.stableObjects(ctx)
	if err != nil {
		return err
	}
	at := time.Now().UTC().Format(time.RFC3339Nano)
	if err := t.causeAccident(ctx); err != nil {
		return fmt.Errorf("causing the accident: %w", err)
	}
	if err := t.informers.awaitEqual(ctx, allKeys(t.store)); err != nil {
		return err
	}
	t.writer.takeLongest()
	if err := restore(ctx, at); err != nil {
		return err
	}
	if err := t.informers.awaitEqual(ctx, allKeys(t.store)); err != nil {
		return err
	}
	after, err := t.stableObjects(ctx)
	if err != nil {
		return err
	}
	if !maps.Equal(before, after) {
		return fmt.Errorf("after the restore, %s", changed(before, after))
	}
	// This needs the controller manager, the scheduler and the nodes, each with its own informers.
	began := time.Now()
	if err := t.rollOut(ctx); err != nil {
		return err
	}
	fmt.Printf("      a rolling update took %s\n", time.Since(began).Round(100*time.Millisecond))
	fmt.Printf("      longest time without a write: %d ms\n", t.writer.takeLongest().Milliseconds())
	return errors.Join(t.kubelet.report(), t.plane.check(), t.store.compare(ctx))
}

// stableObjects returns the hashes of the objects that only this test changes.
func (t *restoreTrial) stableObjects(ctx context.Context) (map[string]string, error) {
	var all map[string]string
	err := await(ctx, equalWithin, "all resources can be listed", func(ctx context.Context) (bool, error) {
		var err error
		// An object that the restore changes gets a new resource version.
		all, err = contents(ctx, t.plane.config, "resourceVersion")
		return err == nil, nil
	})
	maps.DeleteFunc(all, func(name, _ string) bool {
		return !strings.HasPrefix(name, "Order ") && !strings.HasPrefix(name, "Namespace ")
	})
	return all, err
}

// causeAccident deletes, changes and creates objects.
func (t *restoreTrial) causeAccident(ctx context.Context) error {
	client, err := dynamic.NewForConfig(t.plane.config)
	if err != nil {
		return err
	}
	objects := client.Resource(orderResource).Namespace(shop)
	if err := objects.Delete(ctx, "order-0000", metav1.DeleteOptions{}); err != nil {
		return err
	}
	patch := []byte(`{"spec":{"amount":-1}}`)
	if _, err := objects.Patch(ctx, "order-0002", types.MergePatchType, patch, metav1.PatchOptions{}); err != nil {
		return err
	}
	space := &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: "later"}}
	if _, err := t.plane.client.CoreV1().Namespaces().Create(ctx, space, metav1.CreateOptions{}); err != nil {
		return err
	}
	return t.rollOut(ctx)
}

// rollOut replaces all pods.
func (t *restoreTrial) rollOut(ctx context.Context) error {
	patch := fmt.Appendf(nil, `{"spec":{"template":{"metadata":{"annotations":{"at":"%d"}}}}}`, time.Now().UnixNano())
	err := again(ctx, func() error {
		_, err := t.plane.client.AppsV1().Deployments(shop).Patch(ctx, web, types.MergePatchType, patch, metav1.PatchOptions{})
		return err
	})
	if err != nil {
		return err
	}
	return t.awaitDeployment(ctx)
}

func (t *restoreTrial) restoreLive(ctx context.Context, at string) error {
	return t.store.dipperctl(ctx, t.restoreArguments(at))
}

// restoreWithKill holds a lock, for whose holder the cluster stays closed. The cluster must open without the command.
func (t *restoreTrial) restoreWithKill(ctx context.Context, at string) error {
	client, _, err := t.store.present(ctx)
	if err != nil {
		return err
	}
	defer client.Close()
	lease, err := client.Grant(ctx, int64(3*staysClosedFor.Seconds()))
	if err != nil {
		return err
	}
	if _, err := client.Put(ctx, fmt.Sprintf("/lock/%x", lease.ID), "", clientv3.WithLease(lease.ID)); err != nil {
		return err
	}
	arguments := append(t.restoreArguments(at), "--lock-wait="+staysClosedFor.String())
	command, err := start(t.store.directory, "restore", t.store.restorer, arguments...)
	if err != nil {
		return err
	}
	defer command.kill()
	isOpen := func(ctx context.Context) bool {
		read, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		_, err := client.Get(read, "/lock/")
		return err == nil
	}
	err = await(ctx, stepWithin, "the restore is committed", func(ctx context.Context) (bool, error) {
		if !command.runs() {
			return false, command.died()
		}
		return !isOpen(ctx), nil
	})
	if err != nil {
		return err
	}
	command.kill()
	return await(ctx, stepWithin, "the cluster has opened", func(ctx context.Context) (bool, error) { return isOpen(ctx), nil })
}

// restoreOffline follows etcd's runbook. It takes no time to log in to hosts and to copy a file.
func (t *restoreTrial) restoreOffline(ctx context.Context, at string) error {
	t.kubelet.stop()
	t.plane.stopOthers()
	// A graceful stop would wait for the open watches.
	t.plane.api.kill()
	t.store.stop()
	// No member has reached this revision.
	if err := t.store.restore(ctx, "--from="+t.archive, "--at="+at, "--bump-above=1000000"); err != nil {
		return err
	}
	if err := t.plane.start(ctx); err != nil {
		return err
	}
	t.kubelet = startKubelet(ctx, t.plane)
	return nil
}

func (t *restoreTrial) restoreArguments(at string) []string {
	return append(t.store.arguments("restore"), "--from="+t.archive, "--at="+at, "--yes", "--undo-dir="+t.store.directory)
}
