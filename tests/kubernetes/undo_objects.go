package main

import (
	"context"
	"fmt"

	corev1 "k8s.io/api/core/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/dynamic"
)

// With the custom resources and the deployment, these make more than 3,000 objects.
const (
	undoConfigMaps   = 1700
	undoSecrets      = 600
	undoRoleBindings = 300
)

// createObjects fills the namespace. Its Secrets belong to a custom resource, and half of its ConfigMaps to a Secret.
func (u *undoTrial) createObjects(ctx context.Context) (err error) {
	if u.record, err = follow(ctx, u.plane.config); err != nil {
		return err
	}
	for _, create := range []func(context.Context) error{u.addNodes, u.createWorkloads, u.useCustomResources} {
		if err := create(ctx); err != nil {
			return err
		}
	}
	custom, err := dynamic.NewForConfig(u.plane.config)
	if err != nil {
		return err
	}
	order, err := custom.Resource(orderResource).Namespace(shop).Get(ctx, "order-0000", metav1.GetOptions{})
	if err != nil {
		return err
	}
	core, options := u.plane.client.CoreV1(), metav1.CreateOptions{}
	secrets := make([]*corev1.Secret, undoSecrets)
	if err := parallel(ctx, undoSecrets, func(i int) (err error) {
		owner := metav1.OwnerReference{APIVersion: order.GetAPIVersion(), Kind: "Order", Name: order.GetName(), UID: order.GetUID()}
		secrets[i], err = core.Secrets(shop).Create(ctx, &corev1.Secret{ObjectMeta: numbered("secret", i, owner)}, options)
		return err
	}); err != nil {
		return err
	}
	if err := parallel(ctx, undoConfigMaps, func(i int) error {
		var owners []metav1.OwnerReference
		if secret := secrets[i%undoSecrets]; i%2 == 1 {
			owners = append(owners, metav1.OwnerReference{APIVersion: "v1", Kind: "Secret", Name: secret.Name, UID: secret.UID})
		}
		_, err := core.ConfigMaps(shop).Create(ctx, &corev1.ConfigMap{ObjectMeta: numbered("map", i, owners...)}, options)
		return err
	}); err != nil {
		return err
	}
	return parallel(ctx, undoRoleBindings, func(i int) error {
		_, err := u.plane.client.RbacV1().RoleBindings(shop).Create(ctx, &rbacv1.RoleBinding{
			ObjectMeta: numbered("binding", i),
			RoleRef:    rbacv1.RoleRef{Kind: "Role", Name: "reader"},
			Subjects:   []rbacv1.Subject{{Kind: "User", Name: fmt.Sprint("user-", i)}},
		}, options)
		return err
	})
}

func (u *undoTrial) createWorkloads(ctx context.Context) error {
	return u.kubectlEach(ctx,
		"create namespace "+shop,
		// A pod is refused until a controller has created its service account.
		"wait --for=create --timeout=2m serviceaccount/default",
		"wait --for=create --timeout=2m configmap/kube-root-ca.crt",
		"create role reader --verb=get --resource=pods",
		"create deployment web --image=web:1 --replicas=20",
		"expose deployment web --port=80",
		"run standalone --image=web:1",
		"rollout status deployment web --timeout=2m",
	)
}

func numbered(prefix string, number int, owners ...metav1.OwnerReference) metav1.ObjectMeta {
	return metav1.ObjectMeta{Name: fmt.Sprint(prefix, "-", number), OwnerReferences: owners}
}
