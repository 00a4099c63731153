package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	autoscalingv1 "k8s.io/api/autoscaling/v1"
	corev1 "k8s.io/api/core/v1"
	policyv1 "k8s.io/api/policy/v1"
	apiextensionsv1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	apiextensions "k8s.io/apiextensions-apiserver/pkg/client/clientset/clientset"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/util/workqueue"
)

const (
	shop        = "shop"
	web         = "web"
	createAt    = 16
	stepWithin  = 10 * time.Minute
	drained     = 10
	spaces      = 20
	mapsInSpace = 50
	orders      = 500
	pageOf      = 500
	// A request may fail while the leader changes; whoever uses Kubernetes asks again, and so does this.
	asksAgainFor = 30 * time.Second
	remindsEvery = 3 * time.Second
)

// trial is one store under one Kubernetes.
type trial struct {
	store *store
	plane *controlPlane
	// Until a snapshot is restored.
	record      *record
	nodes, pods int
}

// step is something that people do to a cluster, and what befalls the store meanwhile.
type step struct {
	name      string
	run       func(*trial, context.Context) error
	meanwhile func(*store, context.Context) error
}

var steps = []step{
	{"nodes come", (*trial).addNodes, nil},
	{"a deployment is scaled; the store's leader is killed", (*trial).scale, (*store).killLeader},
	{"a rolling update; a member is replaced", (*trial).update, (*store).replaceMember},
	{"nodes are drained; certificates are renewed", (*trial).drain, (*store).renewCertificates},
	{"namespaces come and go", (*trial).deleteNamespaces, nil},
	{"custom resources", (*trial).useCustomResources, nil},
	{"a list in pages over a compaction", (*trial).listInPages, nil},
}

func createNodes(ctx context.Context, plane *controlPlane, count int) error {
	full := corev1.ResourceList{
		corev1.ResourceCPU: resource.MustParse("64"), corev1.ResourceMemory: resource.MustParse("256Gi"),
		corev1.ResourcePods: resource.MustParse("110"),
	}
	return parallel(ctx, count, func(i int) error {
		node := &corev1.Node{
			ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprintf("node-%04d", i)},
			Status:     corev1.NodeStatus{Allocatable: full, Capacity: full},
		}
		_, err := plane.client.CoreV1().Nodes().Create(ctx, node, metav1.CreateOptions{})
		return err
	})
}

func awaitNodes(ctx context.Context, plane *controlPlane, count int) error {
	return await(ctx, stepWithin, "all nodes are ready", func(ctx context.Context) (bool, error) {
		if err := plane.check(); err != nil {
			return false, err
		}
		nodes, err := plane.client.CoreV1().Nodes().List(ctx, metav1.ListOptions{ResourceVersion: "0"})
		ready := 0
		for i := range nodes.Items {
			for _, condition := range nodes.Items[i].Status.Conditions {
				if condition.Type == corev1.NodeReady && condition.Status == corev1.ConditionTrue {
					ready++
				}
			}
		}
		return err == nil && ready == count, sleep(ctx, time.Second)
	})
}

func (t *trial) addNodes(ctx context.Context) error {
	if err := createNodes(ctx, t.plane, t.nodes); err != nil {
		return err
	}
	return awaitNodes(ctx, t.plane, t.nodes)
}

func (t *trial) scale(ctx context.Context) error {
	space := &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: shop}}
	if _, err := t.plane.client.CoreV1().Namespaces().Create(ctx, space, metav1.CreateOptions{}); err != nil {
		return err
	}
	labels := map[string]string{"app": web}
	none := int32(0)
	deployment := &appsv1.Deployment{
		ObjectMeta: metav1.ObjectMeta{Name: web},
		Spec: appsv1.DeploymentSpec{
			Replicas: &none,
			Selector: &metav1.LabelSelector{MatchLabels: labels},
			Template: corev1.PodTemplateSpec{
				ObjectMeta: metav1.ObjectMeta{Labels: labels},
				Spec:       corev1.PodSpec{Containers: []corev1.Container{{Name: web, Image: "web:1"}}},
			},
		},
	}
	deployments := t.plane.client.AppsV1().Deployments(shop)
	if _, err := deployments.Create(ctx, deployment, metav1.CreateOptions{}); err != nil {
		return err
	}
	err := again(ctx, func() error {
		wanted := &autoscalingv1.Scale{
			ObjectMeta: metav1.ObjectMeta{Name: web, Namespace: shop}, Spec: autoscalingv1.ScaleSpec{Replicas: int32(t.pods)},
		}
		_, err := deployments.UpdateScale(ctx, web, wanted, metav1.UpdateOptions{})
		return err
	})
	if err != nil {
		return err
	}
	return t.awaitDeployment(ctx)
}

func (t *trial) awaitDeployment(ctx context.Context) error {
	return await(ctx, stepWithin, "all pods run", func(ctx context.Context) (bool, error) {
		if err := t.plane.check(); err != nil {
			return false, err
		}
		now, err := t.plane.client.AppsV1().Deployments(shop).Get(ctx, web, metav1.GetOptions{})
		if err != nil {
			return false, sleep(ctx, time.Second)
		}
		status, pods := now.Status, int32(t.pods)
		is := status.ObservedGeneration == now.Generation && status.Replicas == pods && status.UpdatedReplicas == pods &&
			status.AvailableReplicas == pods
		return is, sleep(ctx, 200*time.Millisecond)
	})
}

// remindNodes does what kubelets do, and KWOK does not. One whose request failed forgets the pod until it changes. And when a node's
// lease is late, its pods are called not ready, for ever: nobody says that they are.
func (t *trial) remindNodes(ctx context.Context) {
	pods := t.plane.client.CoreV1().Pods(shop)
	waited := map[types.UID]bool{}
	for i := 0; sleep(ctx, remindsEvery) == nil; i++ {
		all, err := pods.List(ctx, metav1.ListOptions{ResourceVersion: "0"})
		if err != nil {
			continue
		}
		waiting := map[types.UID]bool{}
		for _, pod := range all.Items {
			runs := pod.Status.Phase == corev1.PodRunning && pod.DeletionTimestamp == nil
			if runs && isReady(&pod) || pod.Spec.NodeName == "" {
				continue
			}
			waiting[pod.UID] = true
			switch {
			case waited[pod.UID] && runs:
				patch := []byte(`{"status":{"conditions":[{"type":"Ready","status":"True"}]}}`)
				_, _ = pods.Patch(ctx, pod.Name, types.StrategicMergePatchType, patch, metav1.PatchOptions{}, "status")
			case waited[pod.UID]:
				patch := fmt.Appendf(nil, `{"metadata":{"annotations":{"reminder":"%d"}}}`, i)
				_, _ = pods.Patch(ctx, pod.Name, types.MergePatchType, patch, metav1.PatchOptions{})
			}
		}
		waited = waiting
	}
}

func isReady(pod *corev1.Pod) bool {
	return slices.ContainsFunc(pod.Status.Conditions, func(condition corev1.PodCondition) bool {
		return condition.Type == corev1.PodReady && condition.Status == corev1.ConditionTrue
	})
}

func (t *trial) update(ctx context.Context) error {
	patch := []byte(`{"spec":{"template":{"spec":{"containers":[{"name":"web","image":"web:2"}]}}}}`)
	err := again(ctx, func() error {
		deployments := t.plane.client.AppsV1().Deployments(shop)
		_, err := deployments.Patch(ctx, web, types.StrategicMergePatchType, patch, metav1.PatchOptions{})
		return err
	})
	if err != nil {
		return err
	}
	return t.awaitDeployment(ctx)
}

// drain does what `kubectl drain` does.
func (t *trial) drain(ctx context.Context) error {
	core := t.plane.client.CoreV1()
	for i := range min(drained, t.nodes/2) {
		node := fmt.Sprintf("node-%04d", i)
		cordon := []byte(`{"spec":{"unschedulable":true}}`)
		err := again(ctx, func() error {
			_, err := core.Nodes().Patch(ctx, node, types.MergePatchType, cordon, metav1.PatchOptions{})
			return err
		})
		if err != nil {
			return err
		}
		here := metav1.ListOptions{FieldSelector: "spec.nodeName=" + node}
		err = await(ctx, stepWithin, node+" is empty", func(ctx context.Context) (bool, error) {
			pods, err := core.Pods(shop).List(ctx, here)
			if err != nil {
				return false, nil
			}
			for i := range pods.Items {
				eviction := &policyv1.Eviction{ObjectMeta: metav1.ObjectMeta{Name: pods.Items[i].Name, Namespace: shop}}
				err := core.Pods(shop).EvictV1(ctx, eviction)
				if err != nil && !apierrors.IsNotFound(err) && !passes(err) {
					return false, err
				}
			}
			return len(pods.Items) == 0, nil
		})
		if err != nil {
			return err
		}
	}
	return t.awaitDeployment(ctx)
}

func (t *trial) deleteNamespaces(ctx context.Context) error {
	core := t.plane.client.CoreV1()
	name := func(i int) string { return fmt.Sprintf("space-%02d", i) }
	for i := range spaces {
		space := &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: name(i)}}
		if _, err := core.Namespaces().Create(ctx, space, metav1.CreateOptions{}); err != nil {
			return err
		}
	}
	err := parallel(ctx, spaces*mapsInSpace, func(i int) error {
		object := &corev1.ConfigMap{
			ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprintf("map-%04d", i)}, Data: map[string]string{"number": fmt.Sprint(i)},
		}
		_, err := core.ConfigMaps(name(i%spaces)).Create(ctx, object, metav1.CreateOptions{})
		return err
	})
	if err != nil {
		return err
	}
	for i := range spaces {
		if err := core.Namespaces().Delete(ctx, name(i), metav1.DeleteOptions{}); err != nil {
			return err
		}
	}
	for i := range spaces {
		err := await(ctx, stepWithin, name(i)+" is gone", func(ctx context.Context) (bool, error) {
			_, err := core.Namespaces().Get(ctx, name(i), metav1.GetOptions{})
			return apierrors.IsNotFound(err), nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (t *trial) useCustomResources(ctx context.Context) error {
	definitions, err := apiextensions.NewForConfig(t.plane.config)
	if err != nil {
		return err
	}
	kind := schema.GroupVersionResource{Group: "shop.example.com", Version: "v1", Resource: "orders"}
	anything := true
	definition := &apiextensionsv1.CustomResourceDefinition{
		ObjectMeta: metav1.ObjectMeta{Name: kind.Resource + "." + kind.Group},
		Spec: apiextensionsv1.CustomResourceDefinitionSpec{
			Group: kind.Group,
			Scope: apiextensionsv1.NamespaceScoped,
			Names: apiextensionsv1.CustomResourceDefinitionNames{Plural: kind.Resource, Singular: "order", Kind: "Order", ListKind: "OrderList"},
			Versions: []apiextensionsv1.CustomResourceDefinitionVersion{{
				Name: kind.Version, Served: true, Storage: true,
				Schema: &apiextensionsv1.CustomResourceValidation{
					OpenAPIV3Schema: &apiextensionsv1.JSONSchemaProps{Type: "object", XPreserveUnknownFields: &anything},
				},
			}},
		},
	}
	created, err := definitions.ApiextensionsV1().CustomResourceDefinitions().Create(ctx, definition, metav1.CreateOptions{})
	if err != nil {
		return err
	}
	client, err := dynamic.NewForConfig(t.plane.config)
	if err != nil {
		return err
	}
	objects := client.Resource(kind).Namespace(shop)
	err = await(ctx, time.Minute, created.Name+" is served", func(ctx context.Context) (bool, error) {
		_, err := objects.List(ctx, metav1.ListOptions{})
		return err == nil, nil
	})
	if err != nil {
		return err
	}
	if err := t.record.add(kind); err != nil {
		return err
	}
	return parallel(ctx, orders, func(i int) error {
		order := &unstructured.Unstructured{Object: map[string]any{
			"apiVersion": kind.GroupVersion().String(), "kind": "Order",
			"metadata": map[string]any{"name": fmt.Sprintf("order-%04d", i)}, "spec": map[string]any{"amount": int64(i)},
		}}
		kept, err := objects.Create(ctx, order, metav1.CreateOptions{})
		if err != nil || i%2 == 0 {
			return err
		}
		kept.Object["spec"] = map[string]any{"amount": int64(-i)}
		if kept, err = objects.Update(ctx, kept, metav1.UpdateOptions{}); err != nil || i%3 != 0 {
			return err
		}
		return objects.Delete(ctx, kept.GetName(), metav1.DeleteOptions{})
	})
}

// listInPages reads all pods while the revision of the first page is compacted.
func (t *trial) listInPages(ctx context.Context) error {
	pods := t.plane.client.CoreV1().Pods(shop)
	seen := map[types.UID]bool{}
	options := metav1.ListOptions{Limit: min(pageOf, int64(t.pods/3+1))}
	for isFirst := true; isFirst || options.Continue != ""; isFirst = false {
		page, err := pods.List(ctx, options)
		if status := apierrors.APIStatus(nil); errors.As(err, &status) && apierrors.IsResourceExpired(err) {
			// The server offers to go on with the present, and a client that wants all pods does.
			options.Continue = status.Status().ListMeta.Continue
			continue
		}
		if err != nil {
			return err
		}
		for i := range page.Items {
			seen[page.Items[i].UID] = true
		}
		if isFirst {
			if err := t.store.compact(ctx); err != nil {
				return err
			}
		}
		options.Continue = page.Continue
	}
	if len(seen) != t.pods {
		return fmt.Errorf("the pages hold %d pods of %d", len(seen), t.pods)
	}
	return nil
}

// restore saves a snapshot, lets objects change and go, and restores it on all members: every object must be as it was.
func (t *trial) restore(ctx context.Context) error {
	t.plane.stopOthers()
	before, err := contents(ctx, t.plane.config)
	if err != nil {
		return err
	}
	snapshot := filepath.Join(t.store.directory, "snapshot.db")
	if err := t.store.save(ctx, snapshot); err != nil {
		return err
	}
	core := t.plane.client.CoreV1()
	pods, err := core.Pods(shop).List(ctx, metav1.ListOptions{LabelSelector: "app=" + web})
	if err != nil {
		return err
	}
	// DeleteCollection deletes one pod at a time, and the API server cancels it after 60 s.
	if err := parallel(ctx, len(pods.Items), func(i int) error {
		return core.Pods(shop).Delete(ctx, pods.Items[i].Name, *metav1.NewDeleteOptions(0))
	}); err != nil {
		return err
	}
	space := &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: "later"}}
	if _, err := core.Namespaces().Create(ctx, space, metav1.CreateOptions{}); err != nil {
		return err
	}
	t.plane.stop()
	t.store.stop()
	// Revisions go on far above the snapshot's, so that nobody who has seen later ones takes an old object for a new one.
	if err := t.store.restore(ctx, snapshot, "--bump-revision="+bumpRevision, "--mark-compacted"); err != nil {
		return err
	}
	if err := t.plane.startAPI(ctx); err != nil {
		return err
	}
	after, err := contents(ctx, t.plane.config)
	if err != nil {
		return err
	}
	if !maps.Equal(before, after) {
		return fmt.Errorf("after the restore, %s", changed(before, after))
	}
	if err := t.plane.startOthers(); err != nil {
		return err
	}
	if err := awaitNodes(ctx, t.plane, t.nodes); err != nil {
		return err
	}
	return t.awaitDeployment(ctx)
}

// parallel runs `do` for 0 to count-1, a few at once, and asks again where a request fails for a moment.
func parallel(ctx context.Context, count int, do func(int) error) error {
	failures := make([]error, count)
	workqueue.ParallelizeUntil(ctx, createAt, count, func(i int) {
		failures[i] = again(ctx, func() error { return do(i) })
	})
	return errors.Join(append(failures, ctx.Err())...)
}

func again(ctx context.Context, do func() error) error {
	since := time.Now()
	for isFirst := true; ; isFirst = false {
		err := do()
		// What was done although the answer was lost.
		if apierrors.IsAlreadyExists(err) && !isFirst {
			return nil
		}
		if err == nil || !passes(err) || time.Since(since) > asksAgainFor || sleep(ctx, asksEvery) != nil {
			return err
		}
	}
}

// passes tells of failures that go away by themselves.
func passes(err error) bool {
	return apierrors.IsInternalError(err) || apierrors.IsServerTimeout(err) || apierrors.IsTimeout(err) ||
		apierrors.IsServiceUnavailable(err) || apierrors.IsTooManyRequests(err) || apierrors.IsConflict(err)
}
