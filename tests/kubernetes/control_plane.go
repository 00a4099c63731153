package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"
	clientcmdapi "k8s.io/client-go/tools/clientcmd/api"
	nodestages "sigs.k8s.io/kwok/kustomize/stage/node/fast"
	podstages "sigs.k8s.io/kwok/kustomize/stage/pod/fast"
)

// controlPlane is one API server over a store, with what makes a cluster of it: controllers, a scheduler, and KWOK, which
// plays the nodes.
type controlPlane struct {
	// Where kube-apiserver, kubectl and the others are.
	binaries  string
	directory string
	ca        *authority
	url       string
	port      int
	store     *store
	api       *process
	// Further flags of the first API server.
	apiFlags []string
	// All but the API server and KWOK.
	others []*process
	kwok   *process
	// For whoever may do everything.
	config *rest.Config
	client *kubernetes.Clientset
}

func newControlPlane(binaries, directory string, store *store) (*controlPlane, error) {
	ca, err := newAuthority(filepath.Join(directory, "certificates"))
	if err != nil {
		return nil, err
	}
	ports, err := freePorts(1)
	if err != nil {
		return nil, err
	}
	c := &controlPlane{
		binaries: binaries, directory: directory, ca: ca, store: store,
		port: ports[0], url: fmt.Sprintf("https://127.0.0.1:%d", ports[0]),
	}
	users := map[string][]string{
		"api":                            {},
		"admin":                          {"system:masters"},
		"system:kube-controller-manager": {},
		"system:kube-scheduler":          {},
	}
	for user, groups := range users {
		if err := ca.issue(fileOf(user), user, groups...); err != nil {
			return nil, err
		}
		if err := c.writeKubeconfig(fileOf(user)); err != nil {
			return nil, err
		}
	}
	c.config, err = clientcmd.BuildConfigFromFlags("", c.kubeconfig("admin"))
	if err != nil {
		return nil, err
	}
	// Some kinds are to be replaced one day, which is no news here.
	c.config.WarningHandler = rest.NoWarnings{}
	// The API server decides who waits.
	c.config.QPS = -1
	protobuf := rest.CopyConfig(c.config)
	protobuf.ContentType = "application/vnd.kubernetes.protobuf"
	c.client, err = kubernetes.NewForConfig(protobuf)
	return c, err
}

func fileOf(user string) string { return strings.TrimPrefix(user, "system:") }

func (c *controlPlane) kubeconfig(name string) string { return c.ca.path(name + ".kubeconfig") }

func (c *controlPlane) writeKubeconfig(name string) error {
	config := clientcmdapi.NewConfig()
	config.Clusters["here"] = &clientcmdapi.Cluster{Server: c.url, CertificateAuthority: c.ca.path("ca.crt")}
	config.AuthInfos[name] = &clientcmdapi.AuthInfo{
		ClientCertificate: c.ca.path(name + ".crt"), ClientKey: c.ca.path(name + ".key"),
	}
	config.Contexts["here"] = &clientcmdapi.Context{Cluster: "here", AuthInfo: name}
	config.CurrentContext = "here"
	return clientcmd.WriteToFile(*config, c.kubeconfig(name))
}

func (c *controlPlane) start(ctx context.Context) error {
	if err := c.startAPI(ctx); err != nil {
		return err
	}
	return c.startOthers()
}

func (c *controlPlane) startAPI(ctx context.Context) error {
	api, err := c.launchAPI("kube-apiserver", c.port, c.apiFlags...)
	if err != nil {
		return err
	}
	c.api = api
	return c.awaitAPI(ctx, api, c.port)
}

// launchAPI starts an API server without waiting for it.
func (c *controlPlane) launchAPI(name string, port int, flags ...string) (*process, error) {
	store := c.store.ca
	return start(c.directory, name, filepath.Join(c.binaries, "kube-apiserver"), append(flags,
		"--etcd-servers="+strings.Join(c.store.urls(), ","),
		"--etcd-cafile="+store.path("ca.crt"), "--etcd-certfile="+store.path("client.crt"), "--etcd-keyfile="+store.path("client.key"),
		"--bind-address=127.0.0.1", fmt.Sprintf("--secure-port=%d", port),
		// Kubernetes wants an address that others could reach. This one is for documentation, and nobody is there.
		"--advertise-address=192.0.2.1",
		"--tls-cert-file="+c.ca.path("api.crt"), "--tls-private-key-file="+c.ca.path("api.key"),
		"--client-ca-file="+c.ca.path("ca.crt"), "--authorization-mode=Node,RBAC",
		"--service-account-issuer=https://kubernetes.default.svc",
		"--service-account-key-file="+c.ca.path("api.crt"), "--service-account-signing-key-file="+c.ca.path("api.key"),
		"--service-cluster-ip-range=10.0.0.0/16")...)
}

// awaitAPI waits until the API server on `port` is ready.
func (c *controlPlane) awaitAPI(ctx context.Context, api *process, port int) error {
	config := rest.CopyConfig(c.config)
	config.Host = fmt.Sprintf("https://127.0.0.1:%d", port)
	client, err := kubernetes.NewForConfig(config)
	if err != nil {
		return err
	}
	err = await(ctx, 2*time.Minute, api.name+" is ready", func(ctx context.Context) (bool, error) {
		if !api.runs() {
			return false, api.died()
		}
		_, err := client.Discovery().RESTClient().Get().AbsPath("/readyz").DoRaw(ctx)
		return err == nil, nil
	})
	if err != nil && api.runs() {
		err = fmt.Errorf("%w; its log ends with:\n%s", err, api.tail())
	}
	return err
}

func (c *controlPlane) startOthers() error {
	if err := c.startNodes(); err != nil {
		return err
	}
	return c.startControllers()
}

// startControllers starts the controller manager and the scheduler. Each exits if it cannot renew its leader lease.
func (c *controlPlane) startControllers() error {
	others := map[string][]string{
		"kube-controller-manager": {
			"--kubeconfig=" + c.kubeconfig("kube-controller-manager"), "--use-service-account-credentials",
			"--service-account-private-key-file=" + c.ca.path("api.key"), "--root-ca-file=" + c.ca.path("ca.crt"),
			"--secure-port=0", "--kube-api-qps=1000", "--kube-api-burst=2000",
		},
		"kube-scheduler": {
			"--kubeconfig=" + c.kubeconfig("kube-scheduler"), "--secure-port=0", "--kube-api-qps=1000", "--kube-api-burst=2000",
		},
	}
	for name, arguments := range others {
		process, err := start(c.directory, name, filepath.Join(c.binaries, name), arguments...)
		if err != nil {
			return err
		}
		c.others = append(c.others, process)
	}
	return nil
}

// startNodes starts KWOK.
func (c *controlPlane) startNodes() error {
	stages := filepath.Join(c.directory, "stages.yaml")
	text := strings.Join([]string{
		nodestages.DefaultNodeInit, podstages.DefaultPodReady, podstages.DefaultPodComplete, podstages.DefaultPodDelete,
	}, "\n---\n")
	if err := os.WriteFile(stages, []byte(text), 0o600); err != nil {
		return err
	}
	ports, err := freePorts(1)
	if err != nil {
		return err
	}
	c.kwok, err = start(c.directory, "kwok", filepath.Join(c.binaries, "kwok"),
		"--kubeconfig="+c.kubeconfig("admin"), "--manage-all-nodes", "--node-lease-duration-seconds=40", "--config="+stages,
		fmt.Sprintf("--server-address=127.0.0.1:%d", ports[0]))
	return err
}

// check fails if a part of the control plane has ended.
func (c *controlPlane) check() error {
	for _, process := range append([]*process{c.api, c.kwok}, c.others...) {
		if process != nil && !process.runs() {
			return process.died()
		}
	}
	return nil
}

func (c *controlPlane) stopOthers() {
	for _, process := range c.others {
		process.stop()
	}
	c.others = nil
	if c.kwok != nil {
		c.kwok.stop()
	}
}

func (c *controlPlane) stop() {
	c.stopOthers()
	if c.api != nil {
		c.api.stop()
	}
}
