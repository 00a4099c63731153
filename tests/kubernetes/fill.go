package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer/protobuf"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/client-go/util/workqueue"
)

const (
	podWriters     = 16
	podUpdateEvery = 5 * time.Millisecond
	// A prime, so that consecutive updates fall into different pages of the list.
	podUpdateStride = 7919
	fillTimeout     = 5 * time.Minute
)

// failureLine matches a member's refusal, and a failed attempt of the API server to fill its cache of pods.
var failureLine = regexp.MustCompile(`.*(a limit on clients was reached|failed to list \*core\.Pod:).*`)

// fill checks that an API server fills its watch cache at the first attempt, from members with a memory limit, while
// the pods are updated.
func fill(ctx context.Context, over programs, binaries string, count, podBytes, memoryMiB int) error {
	directory, err := os.MkdirTemp("", "dipper-kubernetes-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(directory)
	removeCgroups, err := limitMemory(&over, directory, memoryMiB)
	if err != nil {
		return err
	}
	defer removeCgroups()
	store, err := startStore(ctx, over, directory)
	if store != nil {
		defer store.stop()
	}
	if err != nil {
		return err
	}
	client, err := store.client(store.urls()...)
	if err != nil {
		return err
	}
	defer client.Close()
	pods := &storedPods{client: client, bytes: podBytes, revisions: make([]int64, count)}
	failures := make([]error, count)
	workqueue.ParallelizeUntil(ctx, podWriters, count, func(i int) { failures[i] = pods.put(ctx, i) })
	if err := cmp.Or(failures...); err != nil {
		return err
	}
	plane, err := newControlPlane(binaries, directory, store)
	if err != nil {
		return err
	}
	defer plane.stop()

	began := time.Now()
	updates, err := pods.updateDuring(ctx, func() error { return startAndFillCache(ctx, plane) })
	took := time.Since(began)
	if err == nil {
		err = pods.compareWithCache(ctx, plane)
	}
	if err := errors.Join(err, checkProcesses(plane)); err != nil {
		return err
	}
	_, peak := store.used()
	fmt.Printf("The API server started and cached %d pods of %d bytes in %.1f s, during %d updates. Peak RSS of a member: %d of %d MiB\n",
		count, podBytes, took.Seconds(), updates, peak>>20, memoryMiB)
	return nil
}

// limitMemory makes each server start in a cgroup of its own. It returns a function that removes the cgroups.
func limitMemory(over *programs, directory string, mebibytes int) (func(), error) {
	own, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return nil, err
	}
	// In cgroup v2, a group with processes cannot have children with limits, so use the root there.
	parent, file := "/sys/fs/cgroup", "memory.max"
	if v1 := regexp.MustCompile(`:memory:(.*)`).FindSubmatch(own); v1 != nil {
		parent, file = "/sys/fs/cgroup/memory"+string(v1[1]), "memory.limit_in_bytes"
	}
	prefix := filepath.Join(parent, filepath.Base(directory)) + "-"
	script := fmt.Sprintf(`#!/bin/sh -e
group=%q$$
mkdir "$group"
echo %d >"$group/%s"
echo $$ >"$group/cgroup.procs"
exec %q "$@"
`, prefix, mebibytes<<20, file, over.server)
	over.server = filepath.Join(directory, "limited-server")
	remove := func() {
		groups, _ := filepath.Glob(prefix + "*")
		for _, group := range groups {
			_ = os.Remove(group)
		}
	}
	return remove, os.WriteFile(over.server, []byte(script), 0o700)
}

func startAndFillCache(ctx context.Context, plane *controlPlane) error {
	if err := plane.startAPI(ctx); err != nil {
		return err
	}
	return await(ctx, fillTimeout, "the cache of pods is filled", func(ctx context.Context) (bool, error) {
		// Only the cache serves such a list. The API server refuses it until the cache is filled.
		_, err := plane.client.CoreV1().Pods("").List(ctx, metav1.ListOptions{ResourceVersion: "0", LabelSelector: "absent"})
		if apierrors.IsTooManyRequests(err) {
			return false, checkProcesses(plane)
		}
		return true, err
	})
}

// checkProcesses fails if a member or the API server has exited or has logged a failure.
func checkProcesses(plane *controlPlane) error {
	var processes []*process
	for _, m := range plane.store.members {
		processes = append(processes, m.process)
	}
	if plane.api != nil {
		processes = append(processes, plane.api)
	}
	for _, p := range processes {
		if !p.runs() {
			return p.died()
		}
		log, err := os.ReadFile(p.log)
		if err != nil {
			return err
		}
		if line := failureLine.Find(log); line != nil {
			return fmt.Errorf("%s logged: %s", p.name, line)
		}
	}
	return nil
}

// storedPods writes pods directly to the store, as another API server would.
type storedPods struct {
	client *clientv3.Client
	bytes  int
	// The revision of each pod's last write.
	revisions []int64
}

func (s *storedPods) put(ctx context.Context, number int) error {
	name, padding := fmt.Sprintf("pod-%07d", number), make([]byte, s.bytes/4*3)
	_, _ = rand.Read(padding)
	value, err := runtime.Encode(protobuf.NewSerializer(scheme.Scheme, scheme.Scheme), &corev1.Pod{
		TypeMeta: metav1.TypeMeta{APIVersion: "v1", Kind: "Pod"},
		ObjectMeta: metav1.ObjectMeta{
			Namespace: metav1.NamespaceDefault, Name: name, UID: types.UID(name),
			Annotations: map[string]string{"padding": base64.StdEncoding.EncodeToString(padding)},
		},
		Spec: corev1.PodSpec{Containers: []corev1.Container{{Name: "web", Image: "web"}}},
	})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	response, err := s.client.Put(ctx, "/registry/pods/default/"+name, string(value))
	if err != nil {
		return fmt.Errorf("writing %s: %w", name, err)
	}
	s.revisions[number] = response.Header.Revision
	return nil
}

// updateDuring updates pods until work returns, and returns the number of updates.
func (s *storedPods) updateDuring(ctx context.Context, work func() error) (int, error) {
	done := make(chan error, 1)
	go func() { done <- work() }()
	ticks := time.Tick(podUpdateEvery)
	for updates := 0; ; updates++ {
		select {
		case err := <-done:
			return updates, err
		case <-ticks:
			if err := s.put(ctx, updates*podUpdateStride%len(s.revisions)); err != nil {
				return updates, errors.Join(err, <-done)
			}
		}
	}
}

// compareWithCache waits until the API server's cache has the last version of every pod.
func (s *storedPods) compareWithCache(ctx context.Context, plane *controlPlane) error {
	return await(ctx, fillTimeout, "the cache has every update", func(ctx context.Context) (bool, error) {
		list, err := plane.client.CoreV1().Pods("").List(ctx, metav1.ListOptions{ResourceVersion: "0"})
		if err != nil {
			return false, err
		}
		if len(list.Items) != len(s.revisions) {
			return false, fmt.Errorf("it has %d of %d pods", len(list.Items), len(s.revisions))
		}
		for i, revision := range s.revisions {
			if list.Items[i].ResourceVersion != strconv.FormatInt(revision, 10) {
				return false, nil
			}
		}
		return true, nil
	})
}
