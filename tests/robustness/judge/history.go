// Package judge runs the traffic and the checks of etcd's robustness tests on members that its caller has started.
// It is built as a test binary, because the traffic needs a testing.T.
package judge

import (
	"iter"

	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// A request of a client and its outcome. Times are in nanoseconds since the start of the run.
type call struct {
	request  model.EtcdRequest
	response model.MaybeEtcdResponse
	sent     int64
	returned int64
}

// callsOf returns the calls of all clients.
func callsOf(reports []report.ClientReport) []*call {
	var calls []*call
	for _, client := range reports {
		for _, operation := range client.KeyValue {
			calls = append(calls, &call{
				request:  operation.Input.(model.EtcdRequest),
				response: operation.Output.(model.MaybeEtcdResponse),
				sent:     operation.Call,
				returned: operation.Return,
			})
		}
	}
	return calls
}

// watchResponses yields the responses of all watches.
func watchResponses(reports []report.ClientReport) iter.Seq[model.WatchResponse] {
	return func(yield func(model.WatchResponse) bool) {
		for _, client := range reports {
			for _, watch := range client.Watch {
				for _, response := range watch.Responses {
					if !yield(response) {
						return
					}
				}
			}
		}
	}
}

// hasFailed returns whether the client got an error, which leaves open whether the request took effect.
func (c *call) hasFailed() bool {
	return c.response.Error != ""
}

// hasWritten returns whether the response shows that the request created a revision. That of a revocation never does.
func (c *call) hasWritten() bool {
	if c.response.Txn == nil {
		return false
	}
	operations := c.request.Txn.OperationsOnSuccess
	if c.response.Txn.Failure {
		operations = c.request.Txn.OperationsOnFailure
	}
	for i, operation := range operations {
		if operation.Type == model.PutOperation || c.response.Txn.Results[i].Deleted > 0 {
			return true
		}
	}
	return false
}

func (c *call) isHistoricalRead() bool {
	return c.request.Type == model.Range && c.request.Range.Revision != 0
}
