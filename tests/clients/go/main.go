// Uses all parts of clientv3, the client of etcd itself, and of the packages beside it, against the members in ENDPOINTS.
package main

import (
	"context"
	"fmt"
	"os"
	"reflect"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const partTime = time.Minute

var urls = strings.Split(os.Getenv("ENDPOINTS"), ",")

// connect gives a client of all members, or of those in to.
func connect(to ...string) *clientv3.Client {
	if len(to) == 0 {
		to = urls
	}
	return must(clientv3.New(config(to...)))
}

func config(to ...string) clientv3.Config {
	return clientv3.Config{Endpoints: to, DialTimeout: partTime, Logger: zap.NewNop()}
}

func main() {
	parts := []struct {
		name string
		run  func(context.Context, *clientv3.Client)
	}{
		{"keys", keys}, {"ranges", ranges}, {"transactions", transactions}, {"compaction", compaction},
		{"leases", leases}, {"watches", watches}, {"watches with options", watchOptions},
		{"sessions", sessions}, {"mutexes", mutexes}, {"elections", elections}, {"software transactions", softwareTransactions},
		{"leasing", leasingCache}, {"namespace", namespaces}, {"ordering", orderedReads}, {"mirror", mirrored},
		{"kubernetes", kubernetesClient}, {"naming", naming},
		{"snapshot", snapshots}, {"maintenance", maintenance}, {"members", members}, {"users", users}, {"rights everywhere", rightsEverywhere},
		{"watches of users", watchesOfUsers},
	}
	for _, part := range parts {
		client := connect()
		ctx, cancel := context.WithTimeout(context.Background(), partTime)
		part.run(ctx, client)
		cancel()
		check(client.Close())
		fmt.Println("ok", part.name)
	}
}

// A panic shows the line that was not served as expected.

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func equal[T any](actual, expected T) {
	if !reflect.DeepEqual(actual, expected) {
		panic(fmt.Sprintf("%v instead of %v", actual, expected))
	}
}

func fails(err error, expected error) {
	if err == nil || err.Error() != expected.Error() {
		panic(fmt.Sprintf("%v instead of %v", err, expected))
	}
}
