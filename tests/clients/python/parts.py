"""Uses all parts of etcd3gw, which speaks to etcd's JSON gateway, against the members in ENDPOINTS.

Keys begin with a slash: `watch_prefix_once` encodes the end of its range twice, and watches nothing for most others."""

import os
import queue
import urllib.parse

import etcd3gw
from etcd3gw import watch

SECONDS_MAX = 10


def connect(url):
    address = urllib.parse.urlsplit(url)
    return etcd3gw.client(host=address.hostname, port=address.port, timeout=SECONDS_MAX)


CLIENTS = [connect(url) for url in os.environ["ENDPOINTS"].split(",")]
CLIENT, OTHER = CLIENTS[0], CLIENTS[-1]


def equal(actual, expected):
    assert actual == expected, f"{actual!r} instead of {expected!r}"


def fails(call, *texts):
    """What the call raises says all of the texts."""
    try:
        answer = call()
    except etcd3gw.exceptions.Etcd3Exception as error:
        for text in texts:
            assert text in error.detail_text, error.detail_text
    else:
        raise AssertionError(f"{answer!r} instead of an error")


def revision():
    """The latest one of a member; another one may have a later one."""
    return int(CLIENT.status()["header"]["revision"])


def put_and_get():
    CLIENT.put("/kv/a", "one")
    equal(OTHER.get("/kv/a"), [b"one"])
    equal(OTHER.get("/kv/nothing"), [])
    CLIENT.put("/kv/a", b"\x00\xff")
    [(value, row)] = OTHER.get("/kv/a", metadata=True)
    equal((value, row["key"], row["version"]), (b"\x00\xff", b"/kv/a", "2"))
    assert int(row["mod_revision"]) > int(row["create_revision"]), row
    CLIENT.put("/kv/empty", "")
    equal(CLIENT.get("/kv/empty"), [b""])


def ranges():
    for key, value in (("a", "3"), ("b", "1"), ("c", "2")):
        CLIENT.put(f"/range/{key}", value)
    keys = lambda rows: [row["key"][-1:].decode() for _, row in rows]
    equal([value for value, _ in CLIENT.get_prefix("/range/")], [b"3", b"1", b"2"])
    equal(keys(CLIENT.get_prefix("/range/", sort_order="descend", sort_target="key")), ["c", "b", "a"])
    equal(keys(CLIENT.get_prefix("/range/", sort_order="ascend", sort_target="value")), ["b", "c", "a"])
    equal(keys(CLIENT.get("/range/a", metadata=True, range_end="/range/c")), ["a", "b"])
    equal(keys(CLIENT.get("/range/", metadata=True, range_end="/range0", limit=2)), ["a", "b"])
    equal(CLIENT.get("/range/", range_end="/range0", keys_only=True), [b"", b"", b""])
    equal(CLIENT.get("/range/", range_end="/range0", count_only=True), [])
    assert {b"/range/a", b"/range/b", b"/range/c"} <= {row["key"] for _, row in CLIENT.get_all()}


def past_revisions():
    CLIENT.put("/past", "old")
    [(_, old)] = CLIENT.get("/past", metadata=True)
    CLIENT.put("/past", "new")
    equal(CLIENT.get("/past", revision=int(old["mod_revision"])), [b"old"])
    equal(CLIENT.get("/past", min_mod_revision=int(old["mod_revision"]) + 1), [b"new"])
    equal(CLIENT.get("/past", max_mod_revision=int(old["mod_revision"])), [])
    equal(CLIENT.get("/past", serializable=True), [b"new"])
    fails(lambda: CLIENT.get("/past", revision=revision() + 1000), "etcdserver: mvcc: required revision is a future revision")


def delete():
    for key in "abc":
        CLIENT.put(f"/delete/{key}", key)
    equal(CLIENT.delete("/delete/a"), True)
    equal(CLIENT.delete("/delete/a"), False)
    equal(CLIENT.get("/delete/a"), [])
    equal(CLIENT.delete_prefix("/delete/"), True)
    equal(CLIENT.get_prefix("/delete/"), [])


def create_and_replace():
    equal(CLIENT.create("/create", "one"), True)
    equal(CLIENT.create("/create", "two"), False)
    equal(CLIENT.replace("/create", "two", "three"), False)
    equal(CLIENT.replace("/create", "one", "three"), True)
    equal(CLIENT.get("/create"), [b"three"])


def transactions():
    encode = etcd3gw.utils._encode
    key, value = encode("/txn"), encode("value")
    txn = {
        "compare": [{"key": key, "target": "VERSION", "result": "GREATER", "version": 0}],
        "success": [{"request_delete_range": {"key": key, "prev_kv": True}}, {"request_range": {"key": key}}],
        "failure": [{"request_put": {"key": key, "value": value}}],
    }
    answer = CLIENT.transaction(txn)
    assert "succeeded" not in answer and "response_put" in answer["responses"][0], answer
    answer = CLIENT.transaction(txn)
    equal(answer["succeeded"], True)
    deleted, found = answer["responses"]
    equal(deleted["response_delete_range"]["deleted"], "1")
    equal(deleted["response_delete_range"]["prev_kvs"][0]["value"], value)
    assert "kvs" not in found["response_range"], found
    twice = [{"request_put": {"key": key, "value": value}}] * 2
    fails(lambda: CLIENT.transaction({"success": twice}), "etcdserver: duplicate key given in txn request")


def leases():
    lease = CLIENT.lease(ttl=60)
    assert 0 < lease.ttl() <= 60
    equal(lease.keys(), [])
    CLIENT.put("/lease/a", "one", lease=lease)
    equal(CLIENT.create("/lease/b", "two", lease=lease), True)
    equal(sorted(lease.keys()), [b"/lease/a", b"/lease/b"])
    equal(lease.refresh(), 60)
    equal(lease.revoke(), True)
    equal(OTHER.get_prefix("/lease/"), [])
    equal(lease.ttl(), -1)
    equal(lease.refresh(), -1)
    fails(lease.revoke, "etcdserver: requested lease not found")


def leases_end():
    start = revision()
    CLIENT.put("/end", "soon", lease=CLIENT.lease(ttl=5))
    event = OTHER.watch_once("/end", timeout=SECONDS_MAX, start_revision=start, filters=["NOPUT"])
    equal((event["type"], event["kv"]["key"]), ("DELETE", b"/end"))
    equal(CLIENT.get("/end"), [])


def watches():
    events, cancel = CLIENT.watch("/watch", prev_kv=True)
    OTHER.put("/watch", "one")
    OTHER.put("/watch", "two")
    OTHER.delete("/watch")
    first, second, third = next(events), next(events), next(events)
    cancel()
    equal((first["kv"]["key"], first["kv"]["value"]), (b"/watch", b"one"))
    equal((second["kv"]["value"], second["kv"]["version"], "prev_kv" in second), (b"two", "2", True))
    equal(third["type"], "DELETE")
    equal(list(events), [])


def watch_callbacks():
    seen = queue.Queue()
    watcher = watch.Watcher(CLIENT, "/callback", seen.put, filters=["NOPUT"])
    OTHER.put("/callback", "one")
    OTHER.delete("/callback")
    event = seen.get(timeout=SECONDS_MAX)
    watcher.stop()
    equal((event["type"], event["kv"]["key"]), ("DELETE", b"/callback"))


def watch_from_a_revision():
    CLIENT.put("/history/a", "one")
    start = int(CLIENT.get("/history/a", metadata=True)[0][1]["mod_revision"])
    CLIENT.put("/history/a", "two")
    equal(OTHER.watch_once("/history/a", timeout=SECONDS_MAX, start_revision=start)["kv"]["value"], b"one")
    equal(OTHER.watch_once("/history/a", timeout=SECONDS_MAX, start_revision=start + 1)["kv"]["value"], b"two")
    try:
        event = OTHER.watch_once("/history/a", timeout=0.2)
    except etcd3gw.exceptions.WatchTimedOut:
        return
    raise AssertionError(f"{event!r} without a change")


def watch_prefixes():
    start = revision()
    events, cancel = CLIENT.watch_prefix("/prefix/")
    OTHER.put("/prefi", "outside")
    OTHER.put("/prefix/a", "one")
    OTHER.put("/prefix/b", "two")
    equal([next(events)["kv"]["key"] for _ in range(2)], [b"/prefix/a", b"/prefix/b"])
    cancel()
    event = OTHER.watch_prefix_once("/prefix/", timeout=SECONDS_MAX, start_revision=start)
    equal(event["kv"]["key"], b"/prefix/a")


def locks():
    first, second = CLIENT.lock("lock", ttl=60), OTHER.lock("lock", ttl=60)
    equal(first.acquire(), True)
    equal((first.is_acquired(), second.is_acquired()), (True, False))
    equal(second.acquire(), False)
    equal(second.release(), False)
    equal(first.refresh(), 60)
    equal(first.release(), True)
    with second:
        equal((first.is_acquired(), second.is_acquired()), (False, True))
    equal(second.is_acquired(), False)


def members_and_status():
    members = CLIENT.members()
    equal(sorted(url for member in members for url in member["clientURLs"]), sorted(client.base_url for client in CLIENTS))
    statuses = [client.status() for client in CLIENTS]
    equal({status["header"]["member_id"] for status in statuses}, {member["ID"] for member in members})
    equal(len({status["leader"] for status in statuses}), 1)
    assert all(int(status["raftIndex"]) > 0 and int(status["dbSize"]) > 0 for status in statuses), statuses


PARTS = [put_and_get, ranges, past_revisions, delete, create_and_replace, transactions, leases, leases_end, watches,
         watch_callbacks, watch_from_a_revision, watch_prefixes, locks, members_and_status]

for part in PARTS:
    part()
    print("ok", part.__name__.replace("_", " "), flush=True)
