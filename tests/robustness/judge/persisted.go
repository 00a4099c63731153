package judge

import (
	"cmp"
	"fmt"
	"math"
	"reflect"
	"slices"

	"github.com/anishathalye/porcupine"

	"go.etcd.io/etcd/server/v3/storage/mvcc"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// Maximum number of times that a search takes back a choice. Only a history that has no explanation needs many.
const backtracksMax = 100_000

// persistedRequests returns the requests that took effect, which etcd's own tests read from the WAL.
//
// It finds the request that created each revision, among those that the clients sent. The result is only a proposal
// that etcd's checks verify, so a wrong one fails a correct history. See ../README.md.
func persistedRequests(reports []report.ClientReport) ([]model.EtcdRequest, error) {
	calls := callsOf(reports)
	var all, grants []model.EtcdRequest
	for _, call := range calls {
		all = append(all, call.request)
		if call.response.LeaseGrant != nil {
			grants = append(grants, call.request)
		}
	}
	// A grant creates no revision, and no client knows the lease before it, so all grants can come first.
	first, err := model.NewReplay(all).StateForRevision(1)
	if err != nil {
		return nil, err
	}
	for _, grant := range grants {
		first, _ = first.Step(grant)
	}

	revisions := collectEvidence(calls, reports)
	attempt := search{revisions: revisions, heedsReads: true}
	isFound := attempt.extend(first)
	if !isFound {
		// Some response is wrong. etcd's checks say which, if they get the writes.
		attempt = search{revisions: revisions}
		isFound = attempt.extend(first)
	}
	if !isFound {
		return nil, fmt.Errorf("no request of any client explains revision %d", attempt.explained+1)
	}
	requests := grants
	for _, call := range attempt.chosen {
		requests = append(requests, call.request)
	}
	return append(requests, noticedCompactions(calls)...), nil
}

// withoutLostWrites returns the reports without the failed writes that are not persisted, which makes the checks stricter.
//
// etcd's checks drop such a write only if it is unique. Each other one, such as a revocation that is repeated after
// "lease not found", stays open until the end of the history and can double the work of Porcupine's search.
func withoutLostWrites(reports []report.ClientReport, persisted []model.EtcdRequest) []report.ClientReport {
	isLost := func(operation porcupine.Operation) bool {
		request := operation.Input.(model.EtcdRequest)
		hasFailed := operation.Output.(model.MaybeEtcdResponse).Error != ""
		// Requests hold pointers, so two calls with the same arguments are not equal.
		return hasFailed && !request.IsRead() && !slices.Contains(persisted, request)
	}
	reports = slices.Clone(reports)
	for i, client := range reports {
		reports[i].KeyValue = slices.DeleteFunc(slices.Clone(client.KeyValue), isLost)
	}
	return reports
}

// The clients' knowledge of one revision.
type evidence struct {
	// The requests that may have created the revision, the likeliest first.
	candidates []*call
	// The successful calls that read the state at the revision, and wrote nothing.
	reads []*call
	// The acknowledged write, if any.
	write  *call
	events []model.WatchEvent
}

// collectEvidence returns the evidence by revision, up to the last that a client has seen.
func collectEvidence(calls []*call, reports []report.ClientReport) []evidence {
	last := max(1, report.OperationsMaxRevision(reports))
	for response := range watchResponses(reports) {
		for _, event := range response.Events {
			last = max(last, event.Revision)
		}
	}
	revisions := make([]evidence, last+1)
	// The revisions at which clients have seen each put.
	seen := map[model.PutOptions][]int64{}
	see := func(key string, value model.ValueOrHash, revision int64) {
		put := model.PutOptions{Key: key, Value: value}
		if !slices.Contains(seen[put], revision) {
			seen[put] = append(seen[put], revision)
		}
	}
	for response := range watchResponses(reports) {
		for _, event := range response.Events {
			revisions[event.Revision].events = append(revisions[event.Revision].events, event)
			if event.Type == model.PutOperation {
				see(event.Key, event.Value, event.Revision)
			}
		}
	}

	var failed []*call
	// The time of the first response with each revision.
	reached := slices.Repeat([]int64{math.MaxInt64}, len(revisions))
	for _, call := range calls {
		revision := call.response.Revision
		if call.hasFailed() && !call.request.IsRead() {
			failed = append(failed, call)
		}
		if call.hasFailed() || revision <= 0 {
			continue
		}
		reached[revision] = min(reached[revision], call.returned)
		switch {
		case call.hasWritten():
			revisions[revision].write = call
		case call.request.Type == model.LeaseRevoke:
			revisions[revision].candidates = append(revisions[revision].candidates, call)
		case call.isHistoricalRead():
			if at := call.request.Range.Revision; at <= last {
				revisions[at].reads = append(revisions[at].reads, call)
			}
		case call.request.Type != model.LeaseGrant:
			revisions[revision].reads = append(revisions[revision].reads, call)
		}
		if call.response.Range != nil {
			for _, pair := range call.response.Range.KVs {
				see(pair.Key, pair.Value, pair.ModRevision)
			}
		}
	}

	slices.SortFunc(failed, func(one, other *call) int { return cmp.Compare(other.sent, one.sent) })
	deadline := int64(math.MaxInt64)
	for revision := last; revision > 1; revision-- {
		deadline = min(deadline, reached[revision])
		own := &revisions[revision]
		if own.write != nil {
			own.candidates = []*call{own.write}
			continue
		}
		for _, call := range failed {
			if call.sent < deadline && !isSeenElsewhere(call.request, revision, seen) {
				own.candidates = append(own.candidates, call)
			}
		}
	}
	return revisions
}

// isSeenElsewhere returns whether clients have seen a value of the request, but only with other revisions.
func isSeenElsewhere(request model.EtcdRequest, revision int64, seen map[model.PutOptions][]int64) bool {
	return request.Txn != nil && slices.ContainsFunc(request.Txn.AllOperations(), func(operation model.EtcdOperation) bool {
		revisions := seen[model.PutOptions{Key: operation.Put.Key, Value: operation.Put.Value}]
		return len(revisions) > 0 && !slices.Contains(revisions, revision)
	})
}

// A depth-first search for the request of each revision. There is a choice only where no write was acknowledged.
type search struct {
	revisions []evidence
	// Whether a choice must agree with the later responses, and not only with the events of its own revision.
	heedsReads bool
	chosen     []*call
	// The highest revision that any attempt has explained.
	explained  int64
	backtracks int
}

// extend chooses the requests of all revisions after that of the state, and returns whether it could.
func (s *search) extend(state model.EtcdState) bool {
	s.explained = max(s.explained, state.Revision)
	revision := state.Revision + 1
	if revision == int64(len(s.revisions)) {
		return true
	}
	known := s.revisions[revision]
	for _, candidate := range known.candidates {
		if s.backtracks > backtracksMax {
			return false
		}
		if candidate.hasFailed() && slices.Contains(s.chosen, candidate) {
			continue
		}
		next, response := state.Step(candidate.request)
		isPossible := next.Revision == revision && (known.write != nil || known.matchesEvents(state, next))
		if !isPossible || (s.heedsReads && !known.matchesReads(state, next, response)) {
			continue
		}
		s.chosen = append(s.chosen, candidate)
		if s.extend(next) {
			return true
		}
		s.chosen = s.chosen[:len(s.chosen)-1]
		s.backtracks++
	}
	return false
}

// matchesEvents returns whether the step from one state to the next has the events that watches have delivered.
func (e evidence) matchesEvents(before, after model.EtcdState) bool {
	for _, event := range e.events {
		_, existed := before.GetValue(event.Key)
		value, exists := after.GetValue(event.Key)
		isDeleted := existed && !exists
		isPut := exists && value.ModRevision == event.Revision && value.Value == event.Value
		if (event.Type == model.DeleteOperation && !isDeleted) || (event.Type == model.PutOperation && !isPut) {
			return false
		}
	}
	return true
}

// matchesReads returns whether the states agree with everything that was read in this revision.
func (e evidence) matchesReads(before, after model.EtcdState, response model.MaybeEtcdResponse) bool {
	if e.write != nil && !model.Match(response, e.write.response) {
		return false
	}
	for _, read := range e.reads {
		_, expected := after.Step(read.request)
		if !reflect.DeepEqual(expected.Range, read.response.Range) || !reflect.DeepEqual(expected.Txn, read.response.Txn) {
			return false
		}
	}
	for _, event := range e.events {
		if previous, _ := before.GetValue(event.Key); event.PrevValue != nil && !reflect.DeepEqual(previous, event.PrevValue) {
			return false
		}
	}
	return true
}

// noticedCompactions returns the failed compactions that can explain why a later one was refused as already done.
//
// At the end of the persisted requests they are not ordered before any write, so the model allows them at any time, or
// never. No recorded response could show the effect of the other failed compactions.
func noticedCompactions(calls []*call) []model.EtcdRequest {
	// One client sends all compactions, so they are in order.
	var failed, noticed []model.EtcdRequest
	compacted := int64(-1)
	for _, call := range calls {
		if call.request.Type != model.Compact {
			continue
		}
		revision := call.request.Compact.Revision
		switch {
		case call.hasFailed():
			failed = append(failed, call.request)
		case call.response.Compact != nil:
			compacted = max(compacted, revision)
		case call.response.ClientError == mvcc.ErrCompacted.Error() && revision > compacted:
			for _, request := range failed {
				if request.Compact.Revision >= revision && !slices.Contains(noticed, request) {
					noticed = append(noticed, request)
				}
			}
		}
	}
	return noticed
}
