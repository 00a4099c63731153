package main

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/util/workqueue"
)

// contents is every object, whole, as a hash. Those that the API server writes by itself while nobody works are left out,
// and so are the ignored fields of the metadata.
func contents(ctx context.Context, config *rest.Config, ignored ...string) (map[string]string, error) {
	kinds, err := watchable(config)
	if err != nil {
		return nil, err
	}
	client, err := dynamic.NewForConfig(config)
	if err != nil {
		return nil, err
	}
	found, failures := make([]map[string]string, len(kinds)), make([]error, len(kinds))
	workqueue.ParallelizeUntil(ctx, listsAtOnce, len(kinds), func(i int) {
		list, err := client.Resource(kinds[i]).List(ctx, metav1.ListOptions{})
		if err != nil {
			failures[i] = fmt.Errorf("listing %s: %w", kinds[i], err)
			return
		}
		found[i] = map[string]string{}
		for _, object := range list.Items {
			if object.GetKind() == "Lease" && object.GetLabels()["apiserver.kubernetes.io/identity"] != "" {
				continue
			}
			for _, field := range ignored {
				unstructured.RemoveNestedField(object.Object, "metadata", field)
			}
			text, err := json.Marshal(object.Object)
			if err != nil {
				failures[i] = err
				return
			}
			name := fmt.Sprintf("%s %s/%s", object.GetKind(), object.GetNamespace(), object.GetName())
			found[i][name] = fmt.Sprintf("%x", sha256.Sum256(text))
		}
	})
	all := map[string]string{}
	for _, some := range found {
		for name, hash := range some {
			all[name] = hash
		}
	}
	return all, errors.Join(append(failures, ctx.Err())...)
}

// changed names a few of the objects that are not the same.
func changed(before, after map[string]string) string {
	var words []string
	for name, hash := range before {
		if now, is := after[name]; !is {
			words = append(words, name+" is missing")
		} else if now != hash {
			words = append(words, name+" is another")
		}
	}
	for name := range after {
		if _, was := before[name]; !was {
			words = append(words, name+" is new")
		}
	}
	return fmt.Sprintf("%d of %d objects differ: %s", len(words), len(before), strings.Join(words[:min(len(words), 8)], ", "))
}
