import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Election;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.Lease;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.election.LeaderResponse;
import io.etcd.jetcd.election.NoLeaderException;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.LeaseOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.support.Observers;
import io.etcd.jetcd.watch.WatchEvent.EventType;
import io.etcd.jetcd.watch.WatchResponse;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;

/** What processes agree with: leases, watches, locks and elections. */
final class Coordination {
    private static final LeaseOption WITH_KEYS = LeaseOption.builder().withAttachedKeys().build();

    private static long grant(Client client, long seconds) throws Exception {
        return Parts.await(client.getLeaseClient().grant(seconds)).getID();
    }

    private static PutOption leased(long lease) {
        return PutOption.builder().withLeaseId(lease).build();
    }

    static void leases(Client client) throws Exception {
        Lease leases = client.getLeaseClient();
        ByteSequence key = Parts.bytes("leased");
        long id = grant(client, 60);
        Parts.await(client.getKVClient().put(key, key, leased(id)));
        var left = Parts.await(leases.timeToLive(id, WITH_KEYS));
        Parts.equal(List.of(left.getGrantedTTL(), left.getTTL() > 0, left.getKeys()), List.of(60L, true, List.of(key)));
        Parts.equal(Parts.await(leases.keepAliveOnce(id)).getTTL(), 60L);
        Parts.await(leases.revoke(id));
        Parts.equal(Parts.await(client.getKVClient().get(key)).getCount(), 0L);
        Parts.refused(leases.revoke(id), "etcdserver: requested lease not found");
    }

    /** Of two equal leases, the one that is kept outlives the other. */
    static void keepAlive(Client client) throws Exception {
        KV kv = client.getKVClient();
        ByteSequence kept = Parts.bytes("kept");
        ByteSequence left = Parts.bytes("left");
        long id = grant(client, 5);
        long other = grant(client, 5);
        var answers = new LinkedBlockingQueue<LeaseKeepAliveResponse>();
        var ends = new LinkedBlockingQueue<WatchResponse>();
        try (var keeper = client.getLeaseClient().keepAlive(id, Observers.observer(answers::add))) {
            Parts.equal(Parts.next(answers).getTTL(), 5L);
            Parts.await(kv.put(kept, kept, leased(id)));
            long revision = Parts.await(kv.put(left, left, leased(other))).getHeader().getRevision();
            var after = WatchOption.builder().withRevision(revision + 1).build();
            try (var watcher = client.getWatchClient().watch(left, after, ends::add)) {
                Parts.equal(Parts.next(ends).getEvents().get(0).getEventType(), EventType.DELETE);
            }
            Parts.equal(Parts.await(client.getLeaseClient().timeToLive(other, LeaseOption.DEFAULT)).getTTL(), -1L);
            Parts.equal(Parts.await(kv.get(kept)).getCount(), 1L);
        }
    }

    static void watches(Client client) throws Exception {
        KV kv = client.getKVClient();
        ByteSequence prefix = Parts.bytes("watch/");
        ByteSequence key = Parts.bytes("watch/a");
        long start = Parts.await(kv.put(key, Parts.bytes("one"))).getHeader().getRevision();
        var answers = new LinkedBlockingQueue<WatchResponse>();
        var options = WatchOption.builder().isPrefix(true).withRevision(start).withPrevKV(true).build();
        var seen = new ArrayList<String>();
        try (var watcher = client.getWatchClient().watch(prefix, options, answers::add)) {
            Parts.await(kv.put(key, Parts.bytes("two")));
            Parts.await(kv.delete(prefix, DeleteOption.builder().isPrefix(true).build()));
            while (seen.size() < 3) {
                for (var event : Parts.next(answers).getEvents()) {
                    seen.add(event.getEventType() + " " + Parts.text(event.getKeyValue().getValue())
                            + " was " + Parts.text(event.getPrevKV().getValue()));
                }
            }
        }
        Parts.equal(seen, List.of("PUT one was ", "PUT two was one", "DELETE  was two"));
    }

    static void watchOptions(Client client) throws Exception {
        KV kv = client.getKVClient();
        ByteSequence key = Parts.bytes("option");
        var answers = new LinkedBlockingQueue<WatchResponse>();
        var options = WatchOption.builder().withNoPut(true).withCreateNotify(true).withRequireLeader(true).build();
        var watcher = client.getWatchClient().watch(key, options, answers::add);
        Parts.equal(Parts.next(answers).isCreatedNotify(), true);
        Parts.await(kv.put(key, key));
        long last = Parts.await(kv.delete(key)).getHeader().getRevision();
        Parts.equal(Parts.next(answers).getEvents().get(0).getEventType(), EventType.DELETE);
        watcher.requestProgress();
        var progress = Parts.next(answers);
        Parts.equal(List.of(progress.isProgressNotify(), progress.getHeader().getRevision()), List.of(true, last));
        watcher.close();
        Parts.equal(watcher.isClosed(), true);

        // A watch from before a compaction is told so.
        Parts.await(kv.compact(last));
        var errors = new LinkedBlockingQueue<Throwable>();
        var old = WatchOption.builder().withRevision(last - 1).build();
        try (var refused = client.getWatchClient().watch(key, old, Watch.listener(answers::add, errors::add))) {
            Parts.equal(Parts.next(errors).getMessage(), "etcdserver: mvcc: required revision has been compacted");
        }
    }

    static void locks(Client client) throws Exception {
        ByteSequence name = Parts.bytes("lock");
        long mine = grant(client, 60);
        long theirs = grant(client, 60);
        var first = Parts.await(client.getLockClient().lock(name, mine));
        var keys = new LinkedBlockingQueue<WatchResponse>();
        var after = WatchOption.builder().isPrefix(true).withRevision(first.getHeader().getRevision() + 1).build();
        try (var watcher = client.getWatchClient().watch(Parts.bytes("lock/"), after, keys::add)) {
            var second = client.getLockClient().lock(name, theirs);
            // The second one waits as soon as it has a key.
            Parts.equal(Parts.next(keys).getEvents().get(0).getEventType(), EventType.PUT);
            Parts.equal(second.isDone(), false);
            Parts.await(client.getLockClient().unlock(first.getKey()));
            var row = Parts.await(client.getKVClient().get(Parts.await(second).getKey())).getKvs().get(0);
            Parts.equal(row.getLease(), theirs);
        }
        Parts.await(client.getLeaseClient().revoke(mine));
        Parts.await(client.getLeaseClient().revoke(theirs));
    }

    static void elections(Client client) throws Exception {
        Election elections = client.getElectionClient();
        ByteSequence name = Parts.bytes("election");
        long mine = grant(client, 60);
        long theirs = grant(client, 60);
        try {
            throw new AssertionError(Parts.await(elections.leader(name)) + " leads before any campaign");
        } catch (ExecutionException error) {
            Parts.equal(error.getCause().getClass(), NoLeaderException.class);
        }
        var leader = Parts.await(elections.campaign(name, mine, Parts.bytes("first"))).getLeader();
        var leaders = new LinkedBlockingQueue<String>();
        elections.observe(name, new Election.Listener() {
            @Override
            public void onNext(LeaderResponse response) {
                leaders.add(Parts.text(response.getKv().getValue()));
            }

            @Override
            public void onError(Throwable error) {
                leaders.add(error.toString());
            }

            @Override
            public void onCompleted() {
                leaders.add("nobody is observed any more");
            }
        });
        Parts.equal(Parts.next(leaders), "first");
        Parts.await(elections.proclaim(leader, Parts.bytes("still first")));
        Parts.equal(Parts.next(leaders), "still first");
        var second = elections.campaign(name, theirs, Parts.bytes("second"));
        Parts.await(elections.resign(leader));
        Parts.equal(Parts.await(second).getLeader().getLease(), theirs);
        Parts.equal(Parts.next(leaders), "second");
        Parts.await(client.getLeaseClient().revoke(mine));
        Parts.await(client.getLeaseClient().revoke(theirs));
    }
}
