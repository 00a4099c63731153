package judge

import (
	"flag"
	"io"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap/zaptest"

	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
)

var (
	historyFlag   = flag.String("history", "", "directory of the clients' reports")
	endpointsFlag = flag.String("endpoints", "", "client URLs of the members, separated by commas")
	trafficFlag   = flag.String("traffic", "", "name of the traffic")
	rateFlag      = flag.String("rate", "", "medium or high")
)

func init() {
	flag.DurationVar(&traffic.RequestTimeout, "request-timeout", traffic.RequestTimeout, "timeout of the traffic's requests")
}

var traffics = map[string]traffic.Traffic{
	"put":                      traffic.EtcdPut,
	"put-delete-lease":         traffic.EtcdPutDeleteLease,
	"kubernetes":               traffic.Kubernetes,
	"kubernetes-create-delete": traffic.KubernetesCreateDelete,
}

var rates = map[string]traffic.KeyValue{"medium": traffic.KeyValueMedium, "high": traffic.KeyValueHigh}

// TestRecord runs etcd's traffic until the standard input ends, saves the history, and compares the members' hashes.
func TestRecord(t *testing.T) {
	require.Contains(t, traffics, *trafficFlag)
	require.Contains(t, rates, *rateFlag)
	requests := traffics[*trafficFlag]
	rate := rates[*rateFlag]
	// A rate depends on the machine. The caller instead waits for a number of writes around each fault.
	rate.MinimalQPS = 0
	profile := traffic.Profile{KeyValue: &rate, Watch: &traffic.WatchDefault, Compaction: &traffic.CompactionDefault}

	cluster := &e2e.EtcdProcessCluster{}
	for url := range strings.SplitSeq(*endpointsFlag, ",") {
		cluster.Procs = append(cluster.Procs, member{url: url})
	}
	logger := zaptest.NewLogger(t)
	start := time.Now()
	ids := identity.NewIDProvider()

	watchers := client.NewSet(ids, start)
	lastRevision := make(chan int64, 1)
	watched := make(chan error, 1)
	go func() {
		watched <- client.CollectClusterWatchEvents(t.Context(), client.CollectClusterWatchEventsParam{
			Lg:              logger,
			Endpoints:       cluster.EndpointsGRPC(),
			MaxRevisionChan: lastRevision,
			ClientSet:       watchers,
		})
	}()

	faults := make(chan report.FailpointInjection, 1)
	go func() {
		io.Copy(io.Discard, os.Stdin)
		faults <- report.FailpointInjection{End: time.Since(start)}
	}()
	reports := traffic.SimulateTraffic(t.Context(), t, logger, cluster, profile, requests, faults, client.NewSet(ids, start))
	lastRevision <- report.OperationsMaxRevision(reports)
	watchError := <-watched

	detail := report.TrafficDetail{ExpectUniqueRevision: requests.ExpectUniqueRevision()}
	history, err := report.NewTestReport(logger, *historyFlag, nil, &detail)
	require.NoError(t, err)
	history.SetClientReports(slices.Concat(reports, watchers.Reports()))
	require.NoError(t, history.SaveEtcdData())

	require.NoError(t, watchError)
	require.NoError(t, client.CheckEndOfTestHashKV(t.Context(), cluster))
}

// A member that etcd's framework did not start. The traffic needs only its address.
type member struct {
	e2e.EtcdProcess
	url string
}

func (m member) EndpointsGRPC() []string {
	return []string{m.url}
}
