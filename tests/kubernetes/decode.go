package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apiserver/pkg/storage/value/compression"
	"k8s.io/apiserver/pkg/storage/value/encrypt/identity"
	"sigs.k8s.io/yaml"
)

const (
	// Relative to this directory, in which tests/kubernetes/run runs the program.
	decodeFixtures   = "../../client/kubernetes/tests/fixtures"
	decodeKindsMin   = 30
	decodeDefinition = "widgets.example.test"
)

// storedObject is a value in the store. With the two texts that it is compared by, it is a line of a fixture.
type storedObject struct {
	Key     string          `json:"key"`
	Stored  []byte          `json:"stored"`
	Kubectl json.RawMessage `json:"kubectl"`
	Decoded string          `json:"decoded"`
	kind    string
}

// decode compares `dipperctl get --decode` with kubectl for every object that an API server has stored, without and with
// compression, and with Kubernetes' own samples, which set every field of every kind. With DIPPER_WRITE_FIXTURES=1, it
// rewrites the fixtures.
func decode(ctx context.Context, dipper programs, binaries string) error {
	directory, err := os.MkdirTemp("", "dipper-kubernetes-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(directory)
	ca, err := newAuthority(filepath.Join(directory, "store-certificates"))
	if err != nil {
		return err
	}
	if err := ca.issue("client", "root"); err != nil {
		return err
	}
	member := &store{programs: dipper, directory: directory, ca: ca}
	if _, err := member.layOut(); err != nil {
		return err
	}
	defer member.stop()
	if err := member.startAll(ctx); err != nil {
		return err
	}
	plane, err := newControlPlane(binaries, directory, member)
	if err != nil {
		return err
	}
	defer plane.stop()
	if err := plane.startAPI(ctx); err != nil {
		return err
	}
	client, err := member.client(member.urls()...)
	if err != nil {
		return err
	}
	defer client.Close()
	tools := &undoTrial{trial: &trial{store: member, plane: plane}}
	if err := createObjects(ctx, tools); err != nil {
		return err
	}
	objects, err := captureObjects(ctx, tools, client)
	if err != nil {
		return err
	}
	definition, err := captureDefinition(ctx, tools)
	if err != nil {
		return err
	}
	objects = append(objects, definition)
	compressed, err := captureCompressed(ctx, tools, client)
	if err != nil {
		return err
	}
	plane.api.kill()
	samples, err := readSamples(ctx)
	if err != nil {
		return err
	}
	if err := decodeAll(ctx, tools, client, slices.Concat(objects, compressed, samples)); err != nil {
		return err
	}
	if os.Getenv("DIPPER_WRITE_FIXTURES") != "" {
		if err := writeFixtures(objects, compressed); err != nil {
			return err
		}
	}
	if err := compareDecoded("objects of the API server", objects); err != nil {
		return err
	}
	if err := compareDecoded("compressed objects of the API server", compressed); err != nil {
		return err
	}
	return compareDecoded("samples of k8s.io/api", samples)
}

func createObjects(ctx context.Context, tools *undoTrial) error {
	return tools.kubectlEach(ctx,
		"create --filename=testdata/objects.yaml",
		// The API server fills in some defaults of these two only when it reads them. An update stores those.
		"label job/once persistentvolumeclaim/disk updated=yes",
		"set image deployment/web web=nginx:1.28",
		"wait --for=condition=Established crd/"+decodeDefinition,
		"apply --filename=testdata/applied.yaml",
	)
}

// captureCompressed restarts the API server with compression, has it write the manifests' objects again, and returns the
// objects that it has compressed.
func captureCompressed(ctx context.Context, tools *undoTrial, client *clientv3.Client) ([]*storedObject, error) {
	tools.plane.api.kill()
	tools.plane.apiFlags = []string{"--storage-compression-config=testdata/compression.yaml", "--min-compatibility-version=1.38"}
	if err := tools.plane.startAPI(ctx); err != nil {
		return nil, err
	}
	err := tools.kubectlEach(ctx,
		"label --filename=testdata/objects.yaml --filename=testdata/applied.yaml compressed=yes",
		"create --filename=testdata/owned.yaml",
		"delete --filename=testdata/owned.yaml --wait=false",
	)
	if err != nil {
		return nil, err
	}
	objects, err := captureObjects(ctx, tools, client)
	return slices.DeleteFunc(objects, func(object *storedObject) bool {
		return !bytes.HasPrefix(object.Stored, []byte("\x00k8s"))
	}), err
}

// captureObjects returns all objects that kubectl can read, as they are stored.
func captureObjects(ctx context.Context, tools *undoTrial, client *clientv3.Client) ([]*storedObject, error) {
	stored, err := client.Get(ctx, "/registry/", clientv3.WithPrefix())
	if err != nil {
		return nil, err
	}
	keys, resources := map[string]string{}, map[string]bool{}
	for _, kv := range stored.Kvs {
		object, err := metadataOf(ctx, kv.Value)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", kv.Key, err)
		}
		// The API server's own records, such as the allocated ports, have no UID and are not served. Nor is the
		// version in which it stores a CustomResourceDefinition.
		if kind := object.GroupVersionKind(); object.UID != "" && kind.GroupVersion().String() != "apiextensions.k8s.io/v1beta1" {
			keys[string(object.UID)] = string(kv.Key)
			resources[kind.Kind+"."+kind.Version+"."+kind.Group] = true
		}
	}
	names := strings.Join(slices.Sorted(maps.Keys(resources)), ",")
	output, err := tools.kubectl(ctx, "get --all-namespaces --output=json --show-managed-fields "+names)
	if err != nil {
		return nil, err
	}
	var list struct{ Items []json.RawMessage }
	if err := json.Unmarshal([]byte(output), &list); err != nil {
		return nil, err
	}
	var objects []*storedObject
	for _, item := range list.Items {
		object, err := metadataOf(ctx, item)
		if err != nil {
			return nil, err
		}
		key, isStored := keys[string(object.UID)]
		if !isStored {
			continue // It was created in between.
		}
		delete(keys, string(object.UID))
		// The object may have changed, so it is read at the revision that kubectl saw.
		var revision int64
		if _, err := fmt.Sscan(object.ResourceVersion, &revision); err != nil {
			return nil, err
		}
		then, err := client.Get(ctx, key, clientv3.WithRev(revision))
		if err != nil || len(then.Kvs) == 0 {
			return nil, fmt.Errorf("cannot read %s at revision %d: %v", key, revision, err)
		}
		objects = append(objects, &storedObject{Key: key, Stored: then.Kvs[0].Value, Kubectl: item, kind: object.Kind})
	}
	if len(keys) > 0 {
		return nil, fmt.Errorf("kubectl did not list %v", keys)
	}
	return objects, nil
}

// captureDefinition returns the API server's protobuf response for a CustomResourceDefinition, which it stores as JSON.
func captureDefinition(ctx context.Context, tools *undoTrial) (*storedObject, error) {
	const path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/" + decodeDefinition
	request := tools.plane.client.Discovery().RESTClient().Get().AbsPath(path)
	protobuf, err := request.SetHeader("Accept", runtime.ContentTypeProtobuf).DoRaw(ctx)
	if err != nil {
		return nil, err
	}
	output, err := tools.kubectl(ctx, "get --output=json --show-managed-fields crd/"+decodeDefinition)
	return &storedObject{Key: path, Stored: protobuf, Kubectl: []byte(output), kind: "CustomResourceDefinition"}, err
}

// metadataOf parses an object in protobuf or JSON, which may be compressed, with Kubernetes' own code.
func metadataOf(ctx context.Context, stored []byte) (*metav1.PartialObjectMetadata, error) {
	reader := compression.WithCompression(identity.NewEncryptCheckTransformer(), compression.Rule{}, schema.GroupResource{})
	value, _, err := reader.TransformFromStorage(ctx, stored, nil)
	if err != nil {
		return nil, err
	}
	object := &metav1.PartialObjectMetadata{}
	protobuf, isProtobuf := bytes.CutPrefix(value, []byte("k8s\x00"))
	if !isProtobuf {
		return object, json.Unmarshal(value, object)
	}
	var envelope runtime.Unknown
	if err := envelope.Unmarshal(protobuf); err != nil {
		return nil, err
	}
	object.APIVersion, object.Kind = envelope.APIVersion, envelope.Kind
	return object, object.Unmarshal(envelope.Raw)
}

// readSamples returns the compatibility samples of k8s.io/api whose kinds are in the table of fields.
func readSamples(ctx context.Context) ([]*storedObject, error) {
	module, err := runForOutput(ctx, "go", []string{"list", "-m", "-f", "{{.Dir}}", "k8s.io/api"})
	if err != nil {
		return nil, err
	}
	table, err := os.ReadFile("../../proto/kubernetes/schema.js")
	if err != nil {
		return nil, err
	}
	paths, err := filepath.Glob(filepath.Join(strings.TrimSpace(module), "testdata/HEAD/*.pb"))
	if err != nil {
		return nil, err
	}
	var samples []*storedObject
	for _, path := range paths {
		sample := &storedObject{Key: filepath.Base(path)}
		if sample.Stored, err = os.ReadFile(path); err != nil {
			return nil, err
		}
		if sample.Kubectl, err = os.ReadFile(strings.TrimSuffix(path, "pb") + "json"); err != nil {
			return nil, err
		}
		var kind metav1.TypeMeta
		if err := json.Unmarshal(sample.Kubectl, &kind); err != nil {
			return nil, err
		}
		if bytes.Contains(table, []byte("\nkind "+kind.APIVersion+" "+kind.Kind+" ")) {
			sample.kind = kind.Kind
			samples = append(samples, sample)
		}
	}
	return samples, nil
}

// decodeAll sets Decoded. It copies the values below one prefix, so that one command prints all of them.
func decodeAll(ctx context.Context, tools *undoTrial, client *clientv3.Client, objects []*storedObject) error {
	const key = "/decode"
	for at, object := range objects {
		if _, err := client.Put(ctx, fmt.Sprintf("%s/%05d", key, at), string(object.Stored)); err != nil {
			return err
		}
	}
	output, err := tools.dipperctl(ctx, "get", "--decode", "--prefix", key)
	if err != nil {
		return err
	}
	texts := strings.Split("\n"+strings.TrimSuffix(output, "\n"), "\n"+key)[1:]
	if len(texts) != len(objects) {
		return fmt.Errorf("dipperctl printed %d of %d objects", len(texts), len(objects))
	}
	for at, text := range texts {
		_, objects[at].Decoded, _ = strings.Cut(text, "\n")
	}
	return nil
}

// compareDecoded fails unless each decoded text is YAML with the contents of the object's JSON. It ignores two things:
//
//   - metadata.resourceVersion, if it is not stored. The API server sets it from the key's revision.
//   - Fields that are null. JSON has them for some unset times and lists, and the decoders leave them out.
func compareDecoded(what string, objects []*storedObject) error {
	kinds, failures := map[string]bool{}, 0
	for _, object := range objects {
		var actual, expected map[string]any
		if err := yaml.UnmarshalStrict([]byte(object.Decoded+"\n"), &actual); err != nil {
			return fmt.Errorf("%s: %w:\n%s", object.Key, err, object.Decoded)
		}
		if err := json.Unmarshal(object.Kubectl, &expected); err != nil {
			return err
		}
		if metadata, _ := actual["metadata"].(map[string]any); metadata["resourceVersion"] == nil {
			delete(expected["metadata"].(map[string]any), "resourceVersion")
		}
		if difference := firstDifference("", actual, expected); difference != "" {
			fmt.Printf("%s: %s\n", object.Key, difference)
			failures++
		}
		kinds[object.kind] = true
	}
	if failures > 0 || len(kinds) < decodeKindsMin {
		return fmt.Errorf("%d of %d %s, of %d kinds, are decoded wrongly", failures, len(objects), what, len(kinds))
	}
	fmt.Printf("ok: %d %s, of %d kinds, are decoded correctly\n", len(objects), what, len(kinds))
	return nil
}

// firstDifference compares two JSON values, in which a missing field equals null.
func firstDifference(path string, actual, expected any) string {
	actualMap, isActualMap := actual.(map[string]any)
	expectedMap, isExpectedMap := expected.(map[string]any)
	actualList, _ := actual.([]any)
	expectedList, _ := expected.([]any)
	switch {
	case isActualMap && isExpectedMap:
		for _, key := range slices.Concat(slices.Sorted(maps.Keys(actualMap)), slices.Sorted(maps.Keys(expectedMap))) {
			if reflect.DeepEqual(actualMap[key], expectedMap[key]) {
				continue
			}
			if difference := firstDifference(path+"."+key, actualMap[key], expectedMap[key]); difference != "" {
				return difference
			}
		}
	case len(actualList) > 0 && len(actualList) == len(expectedList):
		for at := range actualList {
			if difference := firstDifference(fmt.Sprintf("%s[%d]", path, at), actualList[at], expectedList[at]); difference != "" {
				return difference
			}
		}
	case !reflect.DeepEqual(actual, expected):
		return fmt.Sprintf("%s is %#v instead of %#v", path, actual, expected)
	}
	return ""
}

// writeFixtures saves the manifests' objects, in which kubectl is a field manager, and a few kinds of the compressed ones.
func writeFixtures(objects, compressed []*storedObject) error {
	isFromManifest := func(object *storedObject) bool { return bytes.Contains(object.Stored, []byte("kubectl-")) }
	if err := writeFixture("objects.jsonl", objects, isFromManifest); err != nil {
		return err
	}
	return writeFixture("compressed.jsonl", compressed, func(object *storedObject) bool {
		return slices.Contains([]string{"ConfigMap", "Pod", "Secret", "Widget"}, object.kind) && strings.Contains(object.Key, "/"+shop+"/")
	})
}

func writeFixture(name string, objects []*storedObject, isWanted func(*storedObject) bool) error {
	var lines bytes.Buffer
	encoder := json.NewEncoder(&lines)
	encoder.SetEscapeHTML(false)
	for _, object := range objects {
		if isWanted(object) {
			if err := encoder.Encode(object); err != nil {
				return err
			}
		}
	}
	return os.WriteFile(filepath.Join(decodeFixtures, name), lines.Bytes(), 0o644)
}
