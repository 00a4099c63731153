import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.CompactOption;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.GetOption.SortOrder;
import io.etcd.jetcd.options.GetOption.SortTarget;
import io.etcd.jetcd.options.PutOption;
import java.net.URI;
import java.util.Arrays;
import java.util.List;

/** Keys and their history: everything that needs no lease. */
final class Keys {
    private static final ByteSequence KEY = Parts.bytes("key");
    private static final ByteSequence TXN = Parts.bytes("txn");

    static void putAndGet(Client client) throws Exception {
        KV kv = client.getKVClient();
        long first = Parts.await(kv.put(KEY, Parts.bytes("one"))).getHeader().getRevision();
        var second = Parts.await(kv.put(KEY, Parts.bytes("two"), PutOption.builder().withPrevKV().build()));
        Parts.equal(Parts.text(second.getPrevKv().getValue()), "one");
        Parts.equal(second.getHeader().getRevision(), first + 1);

        var row = Parts.await(kv.get(KEY)).getKvs().get(0);
        Parts.equal(List.of(row.getCreateRevision(), row.getModRevision(), row.getVersion()), List.of(first, first + 1, 2L));
        var past = Parts.await(kv.get(KEY, GetOption.builder().withRevision(first).build()));
        Parts.equal(Parts.pairs(past.getKvs()), List.of("key=one"));

        var deleted = Parts.await(kv.delete(KEY, DeleteOption.builder().withPrevKV(true).build()));
        Parts.equal(Parts.pairs(deleted.getPrevKvs()), List.of("key=two"));
        Parts.equal(Parts.await(kv.get(KEY)).getCount(), 0L);
        Parts.refused(kv.put(ByteSequence.EMPTY, KEY), "etcdserver: key is not provided");
    }

    static void ranges(Client client) throws Exception {
        KV kv = client.getKVClient();
        for (String pair : List.of("a3", "b1", "c2")) {
            Parts.await(kv.put(Parts.bytes("range/" + pair.charAt(0)), Parts.bytes(pair.substring(1))));
        }
        ByteSequence prefix = Parts.bytes("range/");
        var byKey = GetOption.builder().isPrefix(true).withSortField(SortTarget.KEY).withSortOrder(SortOrder.DESCEND);
        Parts.equal(Parts.pairs(Parts.await(kv.get(prefix, byKey.build())).getKvs()), List.of("range/c=2", "range/b=1", "range/a=3"));
        var byValue = GetOption.builder().isPrefix(true).withSortField(SortTarget.VALUE).withSortOrder(SortOrder.ASCEND);
        Parts.equal(Parts.pairs(Parts.await(kv.get(prefix, byValue.build())).getKvs()), List.of("range/b=1", "range/c=2", "range/a=3"));

        var page = Parts.await(kv.get(prefix, GetOption.builder().isPrefix(true).withLimit(2).withKeysOnly(true).build()));
        Parts.equal(Parts.pairs(page.getKvs()), List.of("range/a=", "range/b="));
        Parts.equal(List.of(page.isMore(), page.getCount()), List.of(true, 3L));
        var counted = Parts.await(kv.get(Parts.bytes("range/b"), GetOption.builder().withRange(Parts.bytes("range/c")).withCountOnly(true).build()));
        Parts.equal(List.of(counted.getKvs().size(), counted.getCount()), List.of(0, 1L));
        long from = page.getKvs().get(1).getModRevision();
        var newer = Parts.await(kv.get(prefix, GetOption.builder().isPrefix(true).withMinModRevision(from).withSerializable(true).build()));
        Parts.equal(Parts.pairs(newer.getKvs()), List.of("range/b=1", "range/c=2"));
        Parts.equal(Parts.await(kv.delete(prefix, DeleteOption.builder().isPrefix(true).build())).getDeleted(), 3L);
    }

    static void transactions(Client client) throws Exception {
        KV kv = client.getKVClient();
        var isMissing = new Cmp(TXN, Cmp.Op.EQUAL, CmpTarget.version(0));
        var put = Op.put(TXN, Parts.bytes("one"), PutOption.DEFAULT);
        var get = Op.get(TXN, GetOption.DEFAULT);
        Parts.equal(Parts.await(kv.txn().If(isMissing).Then(put).Else(get).commit()).isSucceeded(), true);
        var second = Parts.await(kv.txn().If(isMissing).Then(put).Else(get).commit());
        Parts.equal(second.isSucceeded(), false);
        Parts.equal(Parts.pairs(second.getGetResponses().get(0).getKvs()), List.of("txn=one"));

        var isNew = new Cmp(TXN, Cmp.Op.GREATER, CmpTarget.version(5));
        var inner = Op.txn(new Cmp[] {isNew}, new Op[] {}, new Op[] {Op.delete(TXN, DeleteOption.DEFAULT), get});
        var isOne = new Cmp(TXN, Cmp.Op.EQUAL, CmpTarget.value(Parts.bytes("one")));
        var within = Parts.await(kv.txn().If(isOne).Then(inner).commit()).getTxnResponses().get(0);
        Parts.equal(within.isSucceeded(), false);
        Parts.equal(List.of(within.getDeleteResponses().get(0).getDeleted(), within.getGetResponses().get(0).getCount()), List.of(1L, 0L));
        Parts.refused(kv.txn().Then(put, put).commit(), "etcdserver: duplicate key given in txn request");
    }

    static void compaction(Client client) throws Exception {
        KV kv = client.getKVClient();
        long old = Parts.await(kv.put(KEY, Parts.bytes("old"))).getHeader().getRevision();
        long latest = Parts.await(kv.put(KEY, Parts.bytes("new"))).getHeader().getRevision();
        Parts.await(kv.compact(latest, CompactOption.builder().withCompactPhysical(true).build()));
        Parts.equal(Parts.pairs(Parts.await(kv.get(KEY, GetOption.builder().withRevision(latest).build())).getKvs()), List.of("key=new"));
        Parts.refused(kv.get(KEY, GetOption.builder().withRevision(old).build()), "etcdserver: mvcc: required revision has been compacted");
    }

    static void namespaces(Client client) throws Exception {
        var urls = Arrays.stream(Parts.URLS).map(URI::create).toList();
        try (Client within = Client.builder().endpoints(urls).namespace(Parts.bytes("space/")).build()) {
            Parts.await(within.getKVClient().put(KEY, Parts.bytes("value")));
            Parts.equal(Parts.pairs(Parts.await(within.getKVClient().get(KEY)).getKvs()), List.of("key=value"));
        }
        Parts.equal(Parts.pairs(Parts.await(client.getKVClient().get(Parts.bytes("space/key"))).getKvs()), List.of("space/key=value"));
    }
}
