//! Tests the key-value APIs, including historical reads and compaction.

use crate::{Outcome, assert_refused, pairs, revision};
use etcd_client::{
    Client, CompactionOptions, Compare, CompareOp, DeleteOptions, GetOptions, KvClientPrefix, PutOptions, SortOrder,
    SortTarget, Txn, TxnOp, TxnOpResponse,
};

pub async fn put_and_get(mut client: Client) -> Outcome {
    let first = revision(client.put("key", "one", None).await?.header());
    let second = client
        .put("key", "two", Some(PutOptions::new().with_prev_key()))
        .await?;
    assert_eq!(second.prev_key().map(|row| row.value()), Some(&b"one"[..]));
    assert_eq!(revision(second.header()), first + 1);

    let found = client.get("key", None).await?;
    assert_eq!(pairs(found.kvs()), ["key=two"]);
    let row = &found.kvs()[0];
    assert_eq!(
        (row.create_revision(), row.mod_revision(), row.version()),
        (first, first + 1, 2)
    );
    let past = client.get("key", Some(GetOptions::new().with_revision(first))).await?;
    assert_eq!(pairs(past.kvs()), ["key=one"]);

    let ignore = || Some(PutOptions::new().with_ignore_value());
    client.put("key", "", ignore()).await?;
    assert_eq!(pairs(client.get("key", None).await?.kvs()), ["key=two"]);
    assert_refused(client.put("missing", "", ignore()).await, "etcdserver: key not found");

    let deleted = client.delete("key", Some(DeleteOptions::new().with_prev_key())).await?;
    assert_eq!(
        (deleted.deleted(), pairs(deleted.prev_kvs())),
        (1, vec!["key=two".to_owned()])
    );
    assert_eq!(client.get("key", None).await?.count(), 0);
    Ok(())
}

pub async fn ranges(mut client: Client) -> Outcome {
    for (key, value) in [("a", "3"), ("b", "1"), ("c", "2")] {
        client.put(format!("range/{key}"), value, None).await?;
    }
    let prefix = || GetOptions::new().with_prefix();
    let rows = [
        (prefix(), ["range/a=3", "range/b=1", "range/c=2"]),
        (prefix().with_serializable(), ["range/a=3", "range/b=1", "range/c=2"]),
        (
            prefix().with_sort(SortTarget::Key, SortOrder::Descend),
            ["range/c=2", "range/b=1", "range/a=3"],
        ),
        (
            prefix().with_sort(SortTarget::Value, SortOrder::Ascend),
            ["range/b=1", "range/c=2", "range/a=3"],
        ),
        (prefix().with_keys_only(), ["range/a=", "range/b=", "range/c="]),
    ];
    for (options, expected) in rows {
        assert_eq!(pairs(client.get("range/", Some(options)).await?.kvs()), expected);
    }
    let page = client.get("range/", Some(prefix().with_limit(2))).await?;
    assert_eq!((page.kvs().len(), page.count(), page.more()), (2, 3, true));
    let from = page.kvs()[1].mod_revision();
    let newer = client.get("range/", Some(prefix().with_min_mod_revision(from))).await?;
    assert_eq!(pairs(newer.kvs()), ["range/b=1", "range/c=2"]);
    let counted = client
        .get(
            "range/b",
            Some(GetOptions::new().with_range("range/c").with_count_only()),
        )
        .await?;
    assert_eq!((counted.kvs().len(), counted.count()), (0, 1));

    let mut stream = client.kv_client().get_stream("range/", Some(prefix())).await?;
    let mut streamed = Vec::new();
    while let Some(chunk) = stream.message().await? {
        streamed.extend(pairs(chunk.kvs()));
    }
    assert_eq!(streamed, ["range/a=3", "range/b=1", "range/c=2"]);
    let all = client
        .delete("range/", Some(DeleteOptions::new().with_prefix()))
        .await?;
    assert_eq!(all.deleted(), 3);
    Ok(())
}

pub async fn transactions(mut client: Client) -> Outcome {
    let create = Txn::new()
        .when([Compare::create_revision("txn", CompareOp::Equal, 0)])
        .and_then([TxnOp::put("txn", "one", None)])
        .or_else([TxnOp::get("txn", None)]);
    assert!(client.txn(create.clone()).await?.succeeded());
    let second = client.txn(create).await?;
    assert!(!second.succeeded());
    let [TxnOpResponse::Get(found)] = &second.op_responses()[..] else {
        panic!("{second:?}")
    };
    assert_eq!(pairs(found.kvs()), ["txn=one"]);

    let inner = Txn::new()
        .when([Compare::version("txn", CompareOp::Greater, 5)])
        .or_else([TxnOp::delete("txn", None), TxnOp::get("txn", None)]);
    let outer = Txn::new()
        .when([
            Compare::value("txn", CompareOp::Equal, "one"),
            Compare::lease("txn", CompareOp::Equal, 0),
            Compare::mod_revision("tx", CompareOp::NotEqual, 0).with_prefix(),
        ])
        .and_then([TxnOp::txn(inner)]);
    let done = client.txn(outer).await?;
    assert!(done.succeeded());
    let [TxnOpResponse::Txn(within)] = &done.op_responses()[..] else {
        panic!("{done:?}")
    };
    let [TxnOpResponse::Delete(deleted), TxnOpResponse::Get(found)] = &within.op_responses()[..] else {
        panic!("{within:?}")
    };
    assert_eq!((within.succeeded(), deleted.deleted(), found.count()), (false, 1, 0));

    let twice = Txn::new().and_then([TxnOp::put("txn", "one", None), TxnOp::put("txn", "two", None)]);
    assert_refused(
        client.txn(twice).await,
        "etcdserver: duplicate key given in txn request",
    );
    Ok(())
}

pub async fn compaction(mut client: Client) -> Outcome {
    let old = revision(client.put("compacted", "old", None).await?.header());
    let latest = revision(client.put("compacted", "new", None).await?.header());
    client
        .compact(latest, Some(CompactionOptions::new().with_physical()))
        .await?;
    let at = |revision| Some(GetOptions::new().with_revision(revision));
    assert_eq!(
        pairs(client.get("compacted", at(latest)).await?.kvs()),
        ["compacted=new"]
    );
    let gone = client.get("compacted", at(old)).await;
    assert_refused(gone, "etcdserver: mvcc: required revision has been compacted");
    Ok(())
}

pub async fn namespaces(mut client: Client) -> Outcome {
    let mut within = KvClientPrefix::new(client.kv_client(), "space/".into());
    within.put("key", "value", None).await?;
    assert_eq!(pairs(within.get("key", None).await?.kvs()), ["key=value"]);
    assert_eq!(pairs(client.get("space/key", None).await?.kvs()), ["space/key=value"]);
    assert_eq!(within.delete("key", None).await?.deleted(), 1);
    assert_eq!(client.get("space/key", None).await?.count(), 0);
    Ok(())
}
