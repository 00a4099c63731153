// Command clientv3 generates load with etcd's Go client and prints the result as one line of JSON. Flags and JSON keys
// that `dipperctl bench` also has keep their names. See ../README.md.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	usage = "usage: bench-clientv3 fill|lifecycle|list|put|range|renew|steady --endpoints URLS [flags], or bench-clientv3 dump --dir DIR [flags]"
	// Time limit of connecting, and of the requests and events outstanding after the run.
	timeout = 10 * time.Second
	// Time limit of a fill transaction, a page or a compaction.
	bulkTimeout = time.Minute
	// The generator shares its CPUs with the members, so it trades memory for fewer garbage collections.
	gcPercent = 1000
	// Pages of pods would otherwise grow the heap to several GB, at the expense of the members' page cache.
	heapBytesMax = 1 << 30
)

type settings struct {
	values, directory                    string
	seed                                 uint64
	versions                             uint
	workload, keyPrefix                  string
	endpoints, serverPIDs                []string
	clients, conns, watchers             uint
	rate, keySize, valSize, keySpaceSize uint
	duration, compactInterval            time.Duration
	fillKeys, fillClients                uint
	resources                            uint
	timeline, prevKV, requestProgress    bool
}

func main() {
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(gcPercent)
		debug.SetMemoryLimit(heapBytesMax)
	}
	s, err := parseSettings(os.Args[1:])
	if err == nil {
		err = run(s)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func parseSettings(args []string) (*settings, error) {
	s := &settings{}
	flags := flag.NewFlagSet("bench-clientv3", flag.ExitOnError)
	flags.Usage = func() {
		fmt.Fprintln(os.Stderr, usage)
		flags.PrintDefaults()
	}
	endpoints := flags.String("endpoints", "", "client URLs, separated by commas")
	pids := flags.String("server-pids", "", "processes whose CPU time and memory to report, separated by commas")
	seconds := flags.Uint("seconds", 5, "duration of the load")
	flags.UintVar(&s.clients, "clients", 100, "maximum number of concurrent requests")
	flags.UintVar(&s.conns, "conns", 10, "number of connections, spread over the endpoints")
	flags.UintVar(&s.watchers, "watchers", 0, "number of watches of --key-prefix, each on its own connection")
	flags.BoolVar(&s.prevKV, "prev-kv", true, "request previous values in watches")
	flags.UintVar(&s.resources, "resources", 0, "number of keys that each get a watch with progress_notify, on its own connection")
	flags.BoolVar(&s.requestProgress, "request-progress", false, "request progress every 100 ms for each of --resources")
	flags.UintVar(&s.rate, "rate", 0, "requests/s of an open loop (0: closed loop)")
	flags.StringVar(&s.keyPrefix, "key-prefix", "", "prefix of all keys")
	flags.UintVar(&s.keySize, "key-size", 32, "key size in bytes, excluding --key-prefix")
	flags.UintVar(&s.valSize, "val-size", 256, "value size in bytes")
	flags.UintVar(&s.keySpaceSize, "key-space-size", 100_000, "number of distinct keys")
	flags.StringVar(&s.values, "values", "random", "random, pods or encrypted-pods; pods set their own keys and sizes")
	flags.Uint64Var(&s.seed, "seed", 1, "seed of the pods")
	compactSeconds := flags.Uint("compact-seconds", 0, "interval of compactions (0: none)")
	flags.UintVar(&s.fillKeys, "fill-keys", 100, "maximum number of keys in a transaction of fill")
	flags.UintVar(&s.fillClients, "fill-clients", 4, "number of concurrent transactions of fill")
	flags.StringVar(&s.directory, "dir", "", "directory to which dump writes --key-space-size values")
	flags.UintVar(&s.versions, "versions", 10, "number of successive versions of one value that dump writes")
	flags.BoolVar(&s.timeline, "timeline", false, "print the responses and maximum latency of each 100 ms to stderr")
	if len(args) > 0 && !strings.HasPrefix(args[0], "-") {
		s.workload, args = args[0], args[1:]
	}
	if err := flags.Parse(args); err != nil {
		return nil, err
	}
	isComma := func(r rune) bool { return r == ',' }
	s.endpoints, s.serverPIDs = strings.FieldsFunc(*endpoints, isComma), strings.FieldsFunc(*pids, isComma)
	s.duration = time.Duration(*seconds) * time.Second
	s.compactInterval = time.Duration(*compactSeconds) * time.Second
	if s.values != "random" {
		s.keyPrefix, s.valSize = podPrefix, podBytesMax
	}
	isDump := s.workload == "dump" && s.directory != ""
	isLoad := slices.Contains([]string{"fill", "lifecycle", "list", "put", "range", "renew", "steady"}, s.workload) && len(s.endpoints) > 0
	switch {
	case !isDump && !isLoad, flags.NArg() > 0:
		return nil, errors.New(usage)
	case !slices.Contains([]string{"random", "pods", "encrypted-pods"}, s.values):
		return nil, errors.New("--values must be random, pods or encrypted-pods")
	case s.values != "random" && s.keySpaceSize > podsMax:
		return nil, fmt.Errorf("--key-space-size must be at most %d for pods", podsMax)
	case min(s.clients, s.conns, s.fillKeys, s.fillClients, s.keySpaceSize, *seconds) == 0:
		return nil, errors.New("--clients, --conns, --fill-keys, --fill-clients, --key-space-size and --seconds must be at least 1")
	case s.workload == "steady" && s.rate == 0:
		return nil, errors.New("the workload steady needs --rate")
	case s.watchers > 0 && !slices.Contains([]string{"lifecycle", "put", "renew"}, s.workload):
		return nil, errors.New("--watchers needs the workload lifecycle, put or renew")
	}
	return s, nil
}

func run(s *settings) error {
	data := newDataset(s)
	if s.workload == "dump" {
		return data.dump()
	}
	if s.workload == "steady" {
		return data.steady()
	}
	conns, err := connect(s.endpoints, min(s.conns, s.clients))
	if err != nil {
		return err
	}
	var op operation
	switch s.workload {
	case "fill":
		return data.fill(conns)
	case "list":
		return data.list(conns[0])
	case "lifecycle":
		op = data.lifecycle()
	case "put":
		op = data.put
	case "range":
		op = data.get
	case "renew":
		op = data.renew
		if err := data.loadRevisions(conns[0]); err != nil {
			return err
		}
	}
	if data.watches, err = openWatches(s); err != nil {
		return err
	}
	resources, err := data.watchResources()
	if err != nil {
		return err
	}
	monitor, err := startMonitor(s.serverPIDs)
	if err != nil {
		return err
	}
	var finishCompactions func() error
	if s.compactInterval > 0 {
		finishCompactions = startCompactor(conns[0], s.compactInterval)
	}
	fmt.Fprintf(os.Stderr, "measured phase begins: %.0f s, pids %s\n", s.duration.Seconds(), strings.Join(s.serverPIDs, ","))
	resources.reports.Store(0)
	results := generate(s, conns, op)
	report := results.report(s)
	if s.resources > 0 {
		resources.finish(report, results)
	}
	// Delivering the events is part of the cost of the writes.
	data.watches.finish(report, results)
	if finishCompactions != nil {
		if err := finishCompactions(); err != nil {
			results.errors[err.Error()]++
		}
		monitor.awaitIdle()
	}
	report["errors"] = results.errors
	if err := monitor.finish(report, results.operations); err != nil {
		return err
	}
	if s.timeline {
		results.printTimeline(os.Stderr)
	}
	return json.NewEncoder(os.Stdout).Encode(report)
}

// connect returns count clients, each with an established connection to one endpoint, assigned round-robin.
func connect(endpoints []string, count uint) ([]*clientv3.Client, error) {
	conns := make([]*clientv3.Client, count)
	for i := range conns {
		endpoint := endpoints[i%len(endpoints)]
		conn, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, Logger: zap.NewNop()})
		if err == nil {
			ctx, cancel := context.WithTimeout(context.Background(), timeout)
			_, err = conn.Get(ctx, "connect", clientv3.WithSerializable())
			cancel()
		}
		if err != nil {
			return nil, fmt.Errorf("cannot connect to %s: %w. Check --endpoints", endpoint, err)
		}
		conns[i] = conn
	}
	return conns, nil
}
