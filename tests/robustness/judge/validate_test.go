package judge

import (
	"encoding/json"
	"flag"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap/zaptest"

	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
)

var (
	etcdDataFlag = flag.String("etcd-data", "", "data directories of etcd members, separated by commas")
	searchFlag   = flag.Duration("search", 5*time.Minute, "timeout of Porcupine's search")
)

// The contents of verdict.json.
type verdict struct {
	// The result of each of etcd's checks. That of a skipped check is empty.
	Checks map[string]string `json:"checks"`
	// The amount of input that the checks had.
	Counts map[string]int `json:"counts"`
}

// TestValidate applies etcd's checks to a saved history. It passes only if each of them has run and succeeded.
func TestValidate(t *testing.T) {
	logger := zaptest.NewLogger(t)
	reports, err := report.LoadClientReports(*historyFlag)
	require.NoError(t, err)
	detail, err := report.LoadTrafficDetail(*historyFlag)
	require.NoError(t, err)
	found := verdict{Checks: map[string]string{}, Counts: count(reports)}

	// Without persisted requests, etcd still searches for a linearization, but skips its other checks.
	persisted, err := persistedRequests(reports)
	if assert.NoError(t, err) {
		reports = withoutLostWrites(reports, persisted)
	}
	config := validate.Config{ExpectRevisionUnique: detail.ExpectUniqueRevision}
	result := validate.ValidateAndReturnVisualize(logger, config, reports, persisted, *searchFlag)

	for name, check := range map[string]validate.Result{
		"assumptions":   result.Assumptions,
		"linearization": result.Linearization.Result,
		"watch":         result.Watch,
		"serializable":  result.Serializable,
	} {
		found.Checks[name] = check.String()
		// Result.Error would accept a skipped check.
		assert.Equal(t, validate.Success, check.Status, name)
	}
	for _, name := range []string{"writes", "reads", "historical reads", "compactions", "events", "progress reports"} {
		assert.Positive(t, found.Counts[name], "the history has no %s", name)
	}
	text, err := json.Marshal(found)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(*historyFlag, "verdict.json"), text, 0o644))

	if result.Linearization.Status == validate.Failure {
		page := filepath.Join(*historyFlag, "history.html")
		require.NoError(t, porcupine.VisualizePath(result.Linearization.Model, result.Linearization.Info, page))
	}
	if *etcdDataFlag != "" {
		logged, err := report.PersistedRequests(logger, strings.Split(*etcdDataFlag, ","))
		require.NoError(t, err)
		require.Equal(t, model.NewReplay(logged).Events, model.NewReplay(persisted).Events,
			"the derived requests have other effects than those in etcd's WAL")
	}
}

func count(reports []report.ClientReport) map[string]int {
	counts := map[string]int{}
	for _, call := range callsOf(reports) {
		switch {
		case call.hasFailed() && call.request.IsRead():
			counts["failed reads"]++
		case call.hasFailed():
			counts["failed writes"]++
		case call.response.Compact != nil:
			counts["compactions"]++
		case call.hasWritten():
			counts["writes"]++
		case call.isHistoricalRead():
			counts["historical reads"]++
		case call.request.IsRead():
			counts["reads"]++
		}
	}
	for response := range watchResponses(reports) {
		counts["events"] += len(response.Events)
		if response.IsProgressNotify {
			counts["progress reports"]++
		}
	}
	return counts
}
