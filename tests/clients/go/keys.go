package main

import (
	"context"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/clientv3util"
)

func pairs(rows []*mvccpb.KeyValue) (found []string) {
	for _, row := range rows {
		found = append(found, fmt.Sprintf("%s=%s", row.Key, row.Value))
	}
	return found
}

func keys(ctx context.Context, client *clientv3.Client) {
	first := must(client.Put(ctx, "key", "one"))
	second := must(client.Put(ctx, "key", "two", clientv3.WithPrevKV()))
	equal(string(second.PrevKv.Value), "one")
	equal(second.Header.Revision, first.Header.Revision+1)

	found := must(client.Get(ctx, "key")).Kvs[0]
	equal(string(found.Value), "two")
	equal([]int64{found.CreateRevision, found.ModRevision, found.Version},
		[]int64{first.Header.Revision, second.Header.Revision, 2})
	equal(pairs(must(client.Get(ctx, "key", clientv3.WithRev(first.Header.Revision))).Kvs), []string{"key=one"})

	must(client.Put(ctx, "key", "", clientv3.WithIgnoreValue()))
	equal(pairs(must(client.Get(ctx, "key")).Kvs), []string{"key=two"})
	_, err := client.Put(ctx, "missing", "", clientv3.WithIgnoreValue())
	fails(err, rpctypes.ErrKeyNotFound)
	_, err = client.Put(ctx, "", "value")
	fails(err, rpctypes.ErrEmptyKey)

	deleted := must(client.Delete(ctx, "key", clientv3.WithPrevKV()))
	equal(pairs(deleted.PrevKvs), []string{"key=two"})
	equal(must(client.Get(ctx, "key")).Count, 0)
}

func ranges(ctx context.Context, client *clientv3.Client) {
	for _, pair := range []string{"a3", "b1", "c2", "d4"} {
		must(client.Put(ctx, "range/"+pair[:1], pair[1:]))
	}
	get := func(options ...clientv3.OpOption) (last string) {
		for _, row := range must(client.Get(ctx, "range/", append(options, clientv3.WithPrefix())...)).Kvs {
			last += string(row.Key[len("range/"):])
		}
		return last
	}
	equal(get(), "abcd")
	equal(get(clientv3.WithSort(clientv3.SortByKey, clientv3.SortDescend)), "dcba")
	equal(get(clientv3.WithSort(clientv3.SortByValue, clientv3.SortAscend)), "bcad")
	equal(get(clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortDescend), clientv3.WithLimit(1)), "d")
	equal(get(clientv3.WithSerializable()), "abcd")

	page := must(client.Get(ctx, "range/", clientv3.WithPrefix(), clientv3.WithLimit(3), clientv3.WithKeysOnly()))
	equal(pairs(page.Kvs), []string{"range/a=", "range/b=", "range/c="})
	equal(page.More, true)
	equal(page.Count, 4)
	equal(must(client.Get(ctx, "range/b", clientv3.WithRange("range/d"), clientv3.WithCountOnly())).Count, 2)
	equal(must(client.Get(ctx, "range/c", clientv3.WithFromKey())).Count, 2)
	equal(pairs(must(client.Get(ctx, "range/", clientv3.WithLastKey()...)).Kvs), []string{"range/d=4"})
	revision := page.Kvs[1].ModRevision
	equal(get(clientv3.WithMinModRev(revision), clientv3.WithMaxCreateRev(revision+1)), "bc")

	streamed := must(clientv3.GetStreamToGetResponse(must(client.GetStream(ctx, "range/", clientv3.WithPrefix()))))
	equal(pairs(streamed.Kvs), []string{"range/a=3", "range/b=1", "range/c=2", "range/d=4"})
	equal(must(client.Delete(ctx, "range/", clientv3.WithPrefix())).Deleted, 4)
}

func transactions(ctx context.Context, client *clientv3.Client) {
	put := func(value string) clientv3.Op { return clientv3.OpPut("txn", value) }
	create := func() bool {
		return must(client.Txn(ctx).If(clientv3util.KeyMissing("txn")).Then(put("one")).Else(put("two")).Commit()).Succeeded
	}
	equal([]bool{create(), create()}, []bool{true, false})
	equal(pairs(must(client.Get(ctx, "txn")).Kvs), []string{"txn=two"})

	inner := clientv3.OpTxn([]clientv3.Cmp{clientv3.Compare(clientv3.Version("txn"), ">", 5)},
		nil, []clientv3.Op{clientv3.OpGet("txn"), clientv3.OpDelete("txn")})
	done := must(client.Txn(ctx).If(
		clientv3.Compare(clientv3.Value("txn"), "=", "two"),
		clientv3.Compare(clientv3.LeaseValue("txn"), "=", clientv3.NoLease),
		clientv3.Compare(clientv3.ModRevision("tx"), "!=", 0).WithPrefix(),
	).Then(inner).Commit())
	equal(done.Succeeded, true)
	within := done.Responses[0].GetResponseTxn()
	equal(within.Succeeded, false)
	equal(pairs(within.Responses[0].GetResponseRange().Kvs), []string{"txn=two"})
	equal(within.Responses[1].GetResponseDeleteRange().Deleted, 1)

	_, err := client.Txn(ctx).Then(put("one"), put("two")).Commit()
	fails(err, rpctypes.ErrDuplicateKey)
}

func compaction(ctx context.Context, client *clientv3.Client) {
	old := must(client.Put(ctx, "compacted", "old")).Header.Revision
	latest := must(client.Put(ctx, "compacted", "new")).Header.Revision
	must(client.Compact(ctx, latest, clientv3.WithCompactPhysical()))
	equal(pairs(must(client.Get(ctx, "compacted", clientv3.WithRev(latest))).Kvs), []string{"compacted=new"})
	_, err := client.Get(ctx, "compacted", clientv3.WithRev(old))
	fails(err, rpctypes.ErrCompacted)
	_, err = client.Compact(ctx, latest+1000)
	fails(err, rpctypes.ErrFutureRev)

	refused := <-client.Watch(ctx, "compacted", clientv3.WithRev(old))
	fails(refused.Err(), rpctypes.ErrCompacted)
	equal(refused.CompactRevision, latest)
}

func leases(ctx context.Context, client *clientv3.Client) {
	lease := must(client.Grant(ctx, 60))
	must(client.Put(ctx, "leased", "value", clientv3.WithLease(lease.ID)))
	found := must(client.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys()))
	equal(found.GrantedTTL, 60)
	equal(found.TTL > 0 && found.TTL <= 60, true)
	equal(found.Keys, [][]byte{[]byte("leased")})
	equal(slices.Contains(must(client.Leases(ctx)).Leases, clientv3.LeaseStatus{ID: lease.ID}), true)
	equal(must(client.KeepAliveOnce(ctx, lease.ID)).TTL, 60)

	// Of two equal leases, the one that is kept outlives the other.
	kept, left := must(client.Grant(ctx, 5)).ID, must(client.Grant(ctx, 5)).ID
	equal((<-must(client.KeepAlive(ctx, kept))).TTL, 5)
	must(client.Put(ctx, "kept", "value", clientv3.WithLease(kept)))
	put := must(client.Put(ctx, "left", "value", clientv3.WithLease(left)))
	ended := <-client.Watch(ctx, "left", clientv3.WithRev(put.Header.Revision+1))
	equal(ended.Events[0].Type, clientv3.EventTypeDelete)
	equal(must(client.TimeToLive(ctx, left)).TTL, -1)
	equal(must(client.Get(ctx, "kept")).Count, 1)

	must(client.Revoke(ctx, lease.ID))
	equal(must(client.Get(ctx, "leased")).Count, 0)
	_, err := client.Revoke(ctx, lease.ID)
	fails(err, rpctypes.ErrLeaseNotFound)
}

func watches(ctx context.Context, client *clientv3.Client) {
	start := must(client.Put(ctx, "watch/a", "one")).Header.Revision
	must(client.Put(ctx, "watch/b", "two"))
	changes := client.Watch(ctx, "watch/", clientv3.WithPrefix(), clientv3.WithRev(start), clientv3.WithPrevKV())
	must(client.Put(ctx, "watch/a", "three"))
	must(client.Delete(ctx, "watch/", clientv3.WithPrefix()))
	var seen []string
	for len(seen) < 5 {
		for _, event := range (<-changes).Events {
			line := fmt.Sprintf("%s %s=%s", event.Type, event.Kv.Key, event.Kv.Value)
			if event.PrevKv != nil {
				line += fmt.Sprintf(" was %s", event.PrevKv.Value)
			}
			seen = append(seen, line)
		}
	}
	equal(seen, []string{"PUT watch/a=one", "PUT watch/b=two", "PUT watch/a=three was one",
		"DELETE watch/a= was three", "DELETE watch/b= was two"})
}

func watchOptions(ctx context.Context, client *clientv3.Client) {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	deletes := client.Watch(ctx, "option", clientv3.WithFilterPut(), clientv3.WithCreatedNotify(), clientv3.WithFragment())
	equal((<-deletes).Created, true)
	must(client.Put(ctx, "option", "value"))
	revision := must(client.Delete(ctx, "option")).Header.Revision
	events := (<-deletes).Events
	equal([]bool{len(events) == 1, events[0].Type == clientv3.EventTypeDelete}, []bool{true, true})
	check(client.RequestProgress(ctx))
	progress := <-deletes
	equal(progress.IsProgressNotify(), true)
	equal(progress.Header.Revision, revision)
	cancel()
	_, isOpen := <-deletes
	equal(isOpen, false)
}
