// Package testserver takes the place of the one with which k8s.io/apiserver tests its storage. That one starts an etcd inside of the
// test's process; this one runs the `etcd` on the PATH. tests/kubernetes/upstream puts it there, with ../process.go.
package testserver

import (
	"context"
	"fmt"
	"net/url"
	"path/filepath"
	"strconv"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

const startSecondsMax = 60

// T has the methods of a test that this package calls.
type T interface {
	Cleanup(func())
	Fatal(...any)
	Helper()
	TempDir() string
}

func newConfig(t T) *embed.Config {
	config := embed.NewConfig()
	config.Dir = filepath.Join(t.TempDir(), "data")
	config.ListenClientUrls, config.ListenPeerUrls = freeURL(t), freeURL(t)
	config.AdvertiseClientUrls = config.ListenClientUrls
	return config
}

func freeURL(t T) []url.URL {
	t.Helper()
	ports, err := freePorts(1)
	if err != nil {
		t.Fatal(err)
	}
	return []url.URL{{Scheme: "http", Host: "127.0.0.1:" + strconv.Itoa(ports[0])}}
}

// RunEtcd starts a member, of which the test's end is the end, and returns a client of it. Changes to the configuration
// count only if a flag below passes them on.
func RunEtcd(t T, changes ...func(*embed.Config)) *kubernetes.Client {
	t.Helper()
	config := newConfig(t)
	for _, change := range changes {
		change(config)
	}
	endpoint, peers := config.ListenClientUrls[0].String(), config.ListenPeerUrls[0].String()
	flags := []string{
		"--data-dir=" + config.Dir,
		"--listen-client-urls=" + endpoint, "--advertise-client-urls=" + endpoint,
		"--listen-peer-urls=" + peers, "--initial-advertise-peer-urls=" + peers, "--initial-cluster=default=" + peers,
		"--quota-backend-bytes=" + strconv.FormatInt(config.QuotaBackendBytes, 10),
		"--watch-progress-notify-interval=" + config.WatchProgressNotifyInterval.String(),
	}
	if secure := config.ClientTLSInfo; !secure.Empty() {
		flags = append(flags, "--cert-file="+secure.CertFile, "--key-file="+secure.KeyFile, "--trusted-ca-file="+secure.TrustedCAFile)
	}
	member, err := start(filepath.Dir(config.Dir), filepath.Base(config.Dir), "etcd", flags...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(member.kill)

	secure, err := config.ClientTLSInfo.ClientConfig()
	if err != nil {
		t.Fatal(err)
	}
	client, err := kubernetes.New(clientv3.Config{Endpoints: []string{endpoint}, TLS: secure, DialTimeout: 10 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })
	awaitStart(t, client, member)
	// The tests count what their storage asks for.
	lists := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.Kubernetes, client.KV = lists, storagetesting.NewKVRecorder(client.KV, lists)
	return client
}

func awaitStart(t T, client *kubernetes.Client, member *process) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), startSecondsMax*time.Second)
	defer cancel()
	for {
		asking, done := context.WithTimeout(ctx, time.Second)
		_, err := client.KV.Get(asking, "started")
		done()
		if err == nil {
			return
		}
		select {
		case <-member.ended:
			t.Fatal(member.died())
		case <-ctx.Done():
		case <-time.After(10 * time.Millisecond):
			continue
		}
		t.Fatal(fmt.Errorf("the member did not start: %w\n%s", err, member.tail()))
	}
}
