package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

const (
	// Time for which the restored objects must survive the garbage collector and the namespace controller.
	undoObservedFor = 10 * time.Second
	undoStepWithin  = 10 * time.Minute
	// The key is public, like all in these tests.
	encryptSecrets = `{"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": [{
		"resources": ["secrets"], "providers": [{"aescbc": {"keys": [{"name": "test", "secret": "MDEyMzQ1Njc4OWFiY2RlZg=="}]}}]}]}`
)

// undoTrial is a control plane whose store writes an archive, and whose Secrets are encrypted.
type undoTrial struct {
	*trial
	archive   string
	informers *informers
}

// accident is a way to delete the namespace. It returns the arguments that the undo then needs.
type accident struct {
	name  string
	cause func(ctx context.Context) ([]string, error)
}

// undo deletes a namespace and restores it with `dipperctl undo --namespace`, `count` times. All controllers keep running.
func undo(ctx context.Context, dipper programs, binaries string, nodes, count int) error {
	directory, err := os.MkdirTemp("", "dipper-kubernetes-undo-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(directory)
	archive, encryption := filepath.Join(directory, "archive"), filepath.Join(directory, "encryption.json")
	// The members inherit this variable, which sets --backup-to.
	if err := errors.Join(os.Setenv("ETCD_BACKUP_TO", archive), os.WriteFile(encryption, []byte(encryptSecrets), 0o600)); err != nil {
		return err
	}
	members, plane, end, err := begin(ctx, dipper, binaries, "--encryption-provider-config="+encryption)
	if err != nil {
		return err
	}
	defer end()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	u := &undoTrial{trial: &trial{store: members, plane: plane, nodes: nodes}, archive: archive}
	if err := u.createObjects(ctx); err != nil {
		return err
	}
	if u.informers, err = startInformers(ctx, plane.config); err != nil {
		return err
	}
	accidents := []accident{
		{"the namespace is gone, and its history is compacted", u.deleteAndCompact},
		{"the namespace controller is deleting the objects", u.beginDeletion},
		{"the namespace is stuck on a finalizer", u.deleteUntilStuck},
	}
	for i := range count {
		accident := accidents[i%len(accidents)]
		fmt.Printf("%d: %s\n", i+1, accident.name)
		if err := u.goBack(ctx, accident); err != nil {
			return fmt.Errorf("%s: %w", accident.name, err)
		}
	}
	// The controllers act on the restored objects.
	return errors.Join(u.kubectlEach(ctx,
		"scale deployment web --replicas=25",
		"wait --for=jsonpath={.status.availableReplicas}=25 --timeout=2m deployment/web",
	), plane.check())
}

// goBack causes an accident, undoes it, and checks the objects, the informers and the keys that the undo wrote.
func (u *undoTrial) goBack(ctx context.Context, accident accident) error {
	if err := u.kubectlEach(ctx, "create secret generic unwanted --namespace=default"); err != nil {
		return err
	}
	before, err := u.objects(ctx)
	if err != nil {
		return err
	}
	at := time.Now().UTC().Format(time.RFC3339Nano)
	if err := u.kubectlEach(ctx, "delete secret unwanted --namespace=default"); err != nil {
		return err
	}
	arguments, err := accident.cause(ctx)
	if err != nil {
		return err
	}
	began := time.Now()
	output, err := u.dipperctl(ctx, append([]string{"undo", "--namespace", shop, "--to", at, "--yes"}, arguments...)...)
	for line := range strings.Lines(output) {
		if !strings.Contains(line, `"/registry/`) || strings.HasPrefix(line, "replaced") || strings.HasPrefix(line, "not") {
			fmt.Print("      ", line)
		}
	}
	if err != nil {
		return err
	}
	fmt.Printf("      the undo took %s\n", time.Since(began).Round(100*time.Millisecond))
	if err := errors.Join(u.checkWrites(ctx, began), sleep(ctx, undoObservedFor)); err != nil {
		return err
	}
	after, err := u.objects(ctx)
	if err != nil {
		return err
	}
	// Controllers may have added objects, such as an EndpointSlice.
	maps.DeleteFunc(after, func(name, _ string) bool { return before[name] == "" })
	if !maps.Equal(before, after) {
		return fmt.Errorf("after the undo, %s", changed(before, after))
	}
	fmt.Printf("      all %d objects are back with their UIDs\n", len(before))
	// The API server can decrypt a Secret, and the Namespace has the finalizer that its next deletion needs.
	return u.kubectlEach(ctx, "get secret secret-0", "wait --for=jsonpath={.spec.finalizers[0]}=kubernetes --timeout=0 namespace/"+shop)
}

// objects returns the UID of the namespace and of each of its objects, once every informer equals the store. That of a
// terminating object is marked. Events are left out, because they expire.
func (u *undoTrial) objects(ctx context.Context) (map[string]string, error) {
	if err := u.informers.awaitEqual(ctx, allKeys(u.store)); err != nil {
		return nil, err
	}
	uids := map[string]string{}
	for kind, store := range u.informers.stores {
		for _, cached := range store.List() {
			object := cached.(metav1.Object)
			isOwn := object.GetNamespace() == shop || kind.Resource == "namespaces" && object.GetName() == shop
			if isOwn && kind.Resource != "events" {
				uids[kind.Resource+" "+object.GetName()] = fmt.Sprint(object.GetUID(), object.GetDeletionTimestamp() != nil)
			}
		}
	}
	return uids, nil
}

// checkWrites fails if the undo has written outside the namespace, or two keys in one revision. Its connections are
// those that have put a RoleBinding, which no controller does.
func (u *undoTrial) checkWrites(ctx context.Context, since time.Time) error {
	output, err := u.dipperctl(ctx, "history", "--prefix", "", "--since", since.UTC().Format(time.RFC3339Nano), "--write-out=json")
	if err != nil {
		return err
	}
	type change struct {
		KV       struct{ Key []byte }
		Type     string
		Client   string
		Revision int64
	}
	var changes []change
	isUndo := map[string]bool{}
	for line := range strings.Lines(output) {
		var next change
		if err := json.Unmarshal([]byte(line), &next); err != nil {
			return err
		}
		changes = append(changes, next)
		if next.Type == "PUT" && bytes.HasPrefix(next.KV.Key, []byte("/registry/rolebindings/")) {
			isUndo[next.Client] = true
		}
	}
	revisions := map[int64]bool{}
	for _, change := range changes {
		key := string(change.KV.Key)
		switch {
		case !isUndo[change.Client]:
		case !strings.Contains(key, "/"+shop+"/") && key != "/registry/namespaces/"+shop:
			return fmt.Errorf("the undo wrote %s", key)
		case revisions[change.Revision]:
			return fmt.Errorf("the undo wrote several keys in revision %d", change.Revision)
		default:
			revisions[change.Revision] = true
		}
	}
	if len(revisions) < undoRoleBindings {
		return fmt.Errorf("the history shows only %d writes of the undo", len(revisions))
	}
	fmt.Printf("      its %d writes are in the namespace, each in its own revision\n", len(revisions))
	return nil
}

// beginDeletion returns when the controller has reached the RoleBindings.
func (u *undoTrial) beginDeletion(ctx context.Context) ([]string, error) {
	if err := u.kubectlEach(ctx, "delete namespace "+shop+" --wait=false"); err != nil {
		return nil, err
	}
	return nil, await(ctx, undoStepWithin, "the deletion has begun", func(ctx context.Context) (bool, error) {
		left, err := u.plane.client.RbacV1().RoleBindings(shop).List(ctx, metav1.ListOptions{})
		return err == nil && len(left.Items) < undoRoleBindings, err
	})
}

// deleteUntilStuck returns when only the object with a finalizer is left. The undo removes that finalizer again.
func (u *undoTrial) deleteUntilStuck(ctx context.Context) ([]string, error) {
	return nil, u.kubectlEach(ctx,
		`patch configmap map-0 --patch={"metadata":{"finalizers":["example.com/stuck"]}}`,
		"delete namespace "+shop+" --wait=false",
		"wait --for=condition=NamespaceFinalizersRemaining --timeout=9m namespace/"+shop,
	)
}

// deleteAndCompact deletes the namespace and the store's history, and waits until the archive has both.
func (u *undoTrial) deleteAndCompact(ctx context.Context) ([]string, error) {
	if err := u.kubectlEach(ctx, "delete namespace "+shop+" --timeout=9m"); err != nil {
		return nil, err
	}
	client, revision, err := u.store.present(ctx)
	if err != nil {
		return nil, err
	}
	client.Close()
	if err := u.store.compact(ctx); err != nil {
		return nil, err
	}
	return []string{"--from", u.archive}, await(ctx, undoStepWithin, "the archive has the deletion", func(ctx context.Context) (bool, error) {
		output, err := u.dipperctl(ctx, "snapshot", "list", "--write-out=json", "--from", u.archive)
		if err != nil {
			return false, err
		}
		var spans []struct {
			ToRevision int64 `json:"to_revision"`
		}
		if err := json.Unmarshal([]byte(output), &spans); err != nil {
			return false, err
		}
		return len(spans) > 0 && spans[len(spans)-1].ToRevision >= revision, sleep(ctx, time.Second)
	})
}

// kubectlEach runs command lines until one fails.
func (u *undoTrial) kubectlEach(ctx context.Context, lines ...string) error {
	for _, line := range lines {
		if _, err := u.kubectl(ctx, line); err != nil {
			return err
		}
	}
	return nil
}

func (u *undoTrial) kubectl(ctx context.Context, line string) (string, error) {
	flags := []string{
		"--kubeconfig=" + u.plane.kubeconfig("admin"), "--namespace=" + shop,
		"--cache-dir=" + filepath.Join(u.store.directory, "kubectl"),
	}
	return runForOutput(ctx, filepath.Join(u.plane.binaries, "kubectl"), append(flags, strings.Fields(line)...))
}

func (u *undoTrial) dipperctl(ctx context.Context, arguments ...string) (string, error) {
	ca := u.store.ca
	flags := []string{
		"--endpoints=" + strings.Join(u.store.urls(), ","),
		"--cacert=" + ca.path("ca.crt"), "--cert=" + ca.path("client.crt"), "--key=" + ca.path("client.key"),
	}
	return runForOutput(ctx, u.store.restorer, append(flags, arguments...))
}

// runForOutput returns a program's standard output. An error includes its standard error.
func runForOutput(ctx context.Context, program string, arguments []string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, undoStepWithin)
	defer cancel()
	var stderr bytes.Buffer
	command := exec.CommandContext(ctx, program, arguments...)
	command.Stderr = &stderr
	output, err := command.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w: %s", command, err, &stderr)
	}
	return string(output), err
}
