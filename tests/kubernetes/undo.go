package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

const (
	// Resources whose objects must return with their UIDs. Pods are compared separately.
	undoneResources = "configmaps,secrets,serviceaccounts,services,deployments,replicasets,roles,rolebindings"
	// Time for which the restored objects must survive the garbage collector and the namespace controller.
	undoObservedFor = 30 * time.Second
	undoStepWithin  = 3 * time.Minute
)

// undoTrial is a control plane whose store writes an archive.
type undoTrial struct {
	store   *store
	plane   *controlPlane
	archive string
}

// undo deletes a namespace, compacts the store, and restores the namespace from the archive with one `dipperctl undo`.
// All controllers keep running.
func undo(ctx context.Context, dipper programs, binaries string, nodes int) error {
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
	if err := createNodes(ctx, plane, nodes); err != nil {
		return err
	}
	if err := awaitNodes(ctx, plane, nodes); err != nil {
		return err
	}
	u := &undoTrial{store: members, plane: plane, archive: archive}
	if err := u.createObjects(ctx); err != nil {
		return err
	}
	before, err := u.objects(ctx)
	if err != nil {
		return err
	}
	fmt.Printf("created:\n%s\n", before)
	beforeAccident := time.Now().UTC().Format(time.RFC3339Nano)
	if err := u.deleteAndCompact(ctx); err != nil {
		return err
	}
	arguments := []string{"undo", "--prefix", "/registry/", "--to", beforeAccident, "--deleted-only", "--yes"}
	if _, err := u.dipperctl(ctx, arguments...); err == nil || !strings.Contains(err.Error(), "add --from") {
		return fmt.Errorf("without --from, undo must report the compacted history, but its error was: %v", err)
	}
	output, err := u.dipperctl(ctx, append(arguments, "--from", archive)...)
	fmt.Print(output)
	if err != nil {
		return err
	}
	return u.checkRestored(ctx, before)
}

func (u *undoTrial) createObjects(ctx context.Context) error {
	if _, err := u.kubectl(ctx, "create namespace "+shop); err != nil {
		return err
	}
	// A pod is refused until a controller has created its service account.
	for _, object := range []string{"serviceaccount/default", "configmap/kube-root-ca.crt"} {
		if _, err := u.kubectl(ctx, "wait --for=create --timeout=2m "+object); err != nil {
			return err
		}
	}
	for _, line := range []string{
		"create configmap settings --from-literal=color=blue",
		"create secret generic password --from-literal=password=example",
		"create serviceaccount clerk",
		"create role reader --verb=get --resource=pods",
		"create rolebinding clerk-reads --role=reader --serviceaccount=" + shop + ":clerk",
		"create deployment web --image=web:1 --replicas=3",
		"expose deployment web --port=80",
		"run standalone --image=web:1",
		"rollout status deployment web --timeout=2m",
	} {
		if _, err := u.kubectl(ctx, line); err != nil {
			return err
		}
	}
	return nil
}

// objects returns a sorted line for each object, with its UID and, if it is being deleted, the time of the deletion.
// The deployment's pods are left out, because its controller may replace them.
func (u *undoTrial) objects(ctx context.Context) (string, error) {
	const columns = " --no-headers --output=custom-columns=" +
		"KIND:.kind,NAME:.metadata.name,UID:.metadata.uid,DELETED:.metadata.deletionTimestamp"
	var lines []string
	for _, objects := range []string{"namespace " + shop, "pod standalone", undoneResources} {
		output, err := u.kubectl(ctx, "get "+objects+columns)
		if err != nil {
			return "", err
		}
		for line := range strings.Lines(output) {
			lines = append(lines, "  "+strings.Join(strings.Fields(line), " "))
		}
	}
	slices.Sort(lines)
	return strings.Join(lines, "\n"), nil
}

// deleteAndCompact deletes the namespace and the store's history, and waits until the archive has both.
func (u *undoTrial) deleteAndCompact(ctx context.Context) error {
	if _, err := u.kubectl(ctx, "delete namespace "+shop+" --timeout=2m"); err != nil {
		return err
	}
	if left, err := u.kubectl(ctx, "get --output=name pods,"+undoneResources); err != nil || left != "" {
		return fmt.Errorf("the deleted namespace still has objects: %q, %v", left, err)
	}
	client, revision, err := u.store.present(ctx)
	if err != nil {
		return err
	}
	client.Close()
	if err := u.store.compact(ctx); err != nil {
		return err
	}
	fmt.Printf("deleted namespace %s, and compacted revision %d\n", shop, revision)
	return await(ctx, undoStepWithin, "the archive has the deletion", func(ctx context.Context) (bool, error) {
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

// checkRestored verifies that the objects are back, that they stay, and that the controllers act on them.
func (u *undoTrial) checkRestored(ctx context.Context, before string) error {
	for since := time.Now(); time.Since(since) < undoObservedFor; {
		after, err := u.objects(ctx)
		if err != nil {
			return err
		}
		if after != before {
			return fmt.Errorf("%s after the undo, the objects differ:\n%s", time.Since(since).Round(time.Second), after)
		}
		if err := sleep(ctx, 2*time.Second); err != nil {
			return err
		}
	}
	for _, line := range []string{
		"scale deployment web --replicas=5",
		"wait --for=jsonpath={.status.availableReplicas}=5 --timeout=2m deployment/web",
	} {
		if _, err := u.kubectl(ctx, line); err != nil {
			return err
		}
	}
	output, err := u.kubectl(ctx, "get all")
	if err != nil {
		return err
	}
	fmt.Printf("%s\nok: the objects kept their UIDs for %s, and the deployment scales\n", output, undoObservedFor)
	return u.plane.check()
}

func (u *undoTrial) kubectl(ctx context.Context, line string) (string, error) {
	flags := []string{
		"--kubeconfig=" + u.plane.kubeconfig("admin"), "--namespace=" + shop,
		"--cache-dir=" + filepath.Join(u.store.directory, "kubectl"),
	}
	return runForOutput(ctx, filepath.Join(u.plane.binaries, "kubectl"), append(strings.Fields(line), flags...))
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
