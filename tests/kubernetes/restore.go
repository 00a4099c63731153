package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/dynamic"
)

const (
	// staysClosedFor outlasts the 10 s after which the controller manager and the scheduler give up their leadership.
	staysClosedFor = 20 * time.Second
	// ballastMiB makes a load last long enough to be interrupted.
	ballastMiB = 64
)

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
		{"dipperctl restore is killed after the clear, and repeated", t.restoreWithKill},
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
		all, err = contents(ctx, t.plane.config)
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

// restoreWithKill leaves the cluster cleared for a while.
func (t *restoreTrial) restoreWithKill(ctx context.Context, at string) error {
	client, revision, err := t.store.present(ctx)
	if err != nil {
		return err
	}
	defer client.Close()
	for i := range ballastMiB {
		if _, err := client.Put(ctx, fmt.Sprintf("/ballast/%d", i), strings.Repeat("b", 1<<20)); err != nil {
			return err
		}
	}
	snapshot := filepath.Join(t.store.directory, "ballast.db")
	if err := t.store.save(ctx, snapshot); err != nil {
		return err
	}
	arguments := append(t.store.arguments("restore"), snapshot, "--yes", "--undo-dir="+t.store.directory)
	command, err := start(t.store.directory, "restore", t.store.restorer, arguments...)
	if err != nil {
		return err
	}
	defer command.kill()
	err = await(ctx, stepWithin, "the restore has raised the revision", func(ctx context.Context) (bool, error) {
		if !command.runs() {
			return false, command.died()
		}
		status, err := client.Status(ctx, t.store.members[0].client)
		return err == nil && status.Header.Revision > revision+500_000_000, nil
	})
	if err != nil {
		return err
	}
	command.kill()
	closed, cancel := context.WithTimeout(ctx, staysClosedFor)
	defer cancel()
	for sleep(closed, time.Second) == nil {
		if _, err := client.Get(closed, "/ballast/", clientv3.WithCountOnly()); err == nil {
			return errors.New("the restore had finished before it was killed")
		}
	}
	return t.restoreLive(ctx, at)
}

// restoreOffline follows etcd's runbook. It takes no time to log in to hosts and to copy a file.
func (t *restoreTrial) restoreOffline(ctx context.Context, at string) error {
	t.kubelet.stop()
	t.plane.stopOthers()
	// A graceful stop would wait for the open watches.
	t.plane.api.kill()
	t.store.stop()
	// The two earlier restores have taken the revision above 3,000,000,000.
	if err := t.store.restore(ctx, "--from="+t.archive, "--at="+at, "--bump-above=4000000000"); err != nil {
		return err
	}
	if err := t.plane.start(ctx); err != nil {
		return err
	}
	t.kubelet = startKubelet(ctx, t.plane)
	return nil
}

func (t *restoreTrial) restoreArguments(at string) []string {
	return append(t.store.arguments("restore"), "--from="+t.archive, "--at="+at, "--yes")
}
