package judge

import (
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"go.etcd.io/etcd/server/v3/storage/mvcc"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
)

// A call that ends before the next one starts.
type step struct {
	request  model.EtcdRequest
	response model.MaybeEtcdResponse
}

var timedOut = model.MaybeEtcdResponse{Error: "timed out"}

// Real runs seldom have these cases, because a watch usually reveals each revision.
func TestPersistedRequestsWithoutWatches(t *testing.T) {
	refused := model.MaybeEtcdResponse{EtcdResponse: model.EtcdResponse{ClientError: mvcc.ErrCompacted.Error()}}
	for name, test := range map[string]struct {
		steps []step
		// The positions of the steps that are persisted.
		persisted     []int
		linearization validate.ResultStatus
	}{
		"a failed write without a revision is dropped": {
			steps:         []step{{put("a", "1"), timedOut}, {put("a", "2"), written(2)}},
			persisted:     []int{1},
			linearization: validate.Success,
		},
		"a later version decides between overwritten writes": {
			steps: []step{
				{put("a", "1"), timedOut},
				{put("b", "2"), timedOut},
				{put("a", "3"), written(3)},
				{get("a"), found(3, "a", "3", 3, 2)},
			},
			persisted:     []int{0, 2},
			linearization: validate.Success,
		},
		"a failed compaction explains a refusal": {
			steps:         []step{{put("a", "1"), written(2)}, {compact(1), timedOut}, {compact(2), timedOut}, {compact(2), refused}},
			persisted:     []int{0, 2},
			linearization: validate.Success,
		},
		"a wrong read is left to the checks": {
			steps:         []step{{put("a", "1"), written(2)}, {get("a"), found(2, "a", "9", 2, 1)}},
			persisted:     []int{0},
			linearization: validate.Failure,
		},
		"a write does not explain a revision from before it was sent": {
			steps:         []step{{put("a", "1"), written(3)}, {put("b", "2"), timedOut}},
			linearization: validate.Failure,
		},
		"a write does not explain two revisions": {
			steps:         []step{{put("a", "1"), timedOut}, {put("b", "2"), written(4)}},
			linearization: validate.Failure,
		},
	} {
		t.Run(name, func(t *testing.T) {
			reports := reportsOf(test.steps)
			var expected []model.EtcdRequest
			for _, position := range test.persisted {
				expected = append(expected, test.steps[position].request)
			}
			persisted, err := persistedRequests(reports)
			require.Equal(t, expected == nil, err != nil, err)
			require.Equal(t, expected, persisted)
			if err == nil {
				reports = withoutLostWrites(reports, persisted)
			}
			result := validate.ValidateAndReturnVisualize(zap.NewNop(), validate.Config{}, reports, persisted, time.Minute)
			require.Equal(t, test.linearization, result.Linearization.Status)
		})
	}
}

// reportsOf returns the history of the steps, after the read of an empty store that etcd's checks require.
func reportsOf(steps []step) []report.ClientReport {
	empty := model.EtcdResponse{Revision: 1, Range: &model.RangeResponse{KVs: []model.KeyValue{}}}
	var client report.ClientReport
	for i, step := range append([]step{{get("a"), model.MaybeEtcdResponse{EtcdResponse: empty}}}, steps...) {
		sent := int64(100*i + 1)
		operation := porcupine.Operation{ClientId: i, Input: step.request, Output: step.response, Call: sent, Return: sent + 50}
		client.KeyValue = append(client.KeyValue, operation)
	}
	return []report.ClientReport{client}
}

func put(key, value string) model.EtcdRequest {
	operation := model.EtcdOperation{Type: model.PutOperation, Put: model.PutOptions{Key: key, Value: model.ToValueOrHash(value)}}
	return model.EtcdRequest{Type: model.Txn, Txn: &model.TxnRequest{OperationsOnSuccess: []model.EtcdOperation{operation}}}
}

func get(key string) model.EtcdRequest {
	return model.EtcdRequest{Type: model.Range, Range: &model.RangeRequest{RangeOptions: model.RangeOptions{Start: key}}}
}

func compact(revision int64) model.EtcdRequest {
	return model.EtcdRequest{Type: model.Compact, Compact: &model.CompactRequest{Revision: revision}}
}

func written(revision int64) model.MaybeEtcdResponse {
	result := &model.TxnResponse{Results: []model.EtcdOperationResult{{}}}
	return model.MaybeEtcdResponse{EtcdResponse: model.EtcdResponse{Revision: revision, Txn: result}}
}

func found(revision int64, key, value string, modified, version int64) model.MaybeEtcdResponse {
	pair := model.KeyValue{Key: key}
	pair.ValueRevision = model.ValueRevision{Value: model.ToValueOrHash(value), ModRevision: modified, Version: version}
	result := &model.RangeResponse{KVs: []model.KeyValue{pair}, Count: 1}
	return model.MaybeEtcdResponse{EtcdResponse: model.EtcdResponse{Revision: revision, Range: result}}
}
