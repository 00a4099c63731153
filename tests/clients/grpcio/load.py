"""The grpcio load of the availability test. tests/availability/loads.py describes its arguments and output.

Plain gRPC has no watch or lease library, so this program reopens those streams itself. That does not count as a break.
"""

import contextlib
import itertools
import os
import sys
import threading
import time
from collections.abc import Iterator

import grpc  # type: ignore
import rpc_pb2 as etcd  # type: ignore
import rpc_pb2_grpc as services  # type: ignore

INTERVAL_SECONDS = 0.05
TIMEOUT_SECONDS = 5
LEASE_SECONDS = 10
UNARY = {"timeout": TIMEOUT_SECONDS, "wait_for_ready": True}
STREAM = {"metadata": [("hasleader", "true")], "wait_for_ready": True}

endpoints, prefix, variant = sys.argv[1:]
options = [("grpc.lb_policy_name", "round_robin")] if variant == "round-robin" else []
channel = grpc.insecure_channel("ipv4:" + endpoints.replace("http://", ""), options)
kv = services.KVStub(channel)
acknowledged = b""


def main() -> None:
    threading.Thread(target=watch).start()
    threading.Thread(target=hold_lease).start()
    for number in itertools.count():
        threading.Thread(target=request, args=[number]).start()
        time.sleep(INTERVAL_SECONDS)


def request(number: int) -> None:
    global acknowledged
    sent, failure = now_ms(), ""
    is_get = acknowledged and number % 2 == 1
    key = acknowledged if is_get else f"{prefix}{number}".encode()
    try:
        if not is_get:
            kv.Put(etcd.PutRequest(key=key, value=key), **UNARY)
            acknowledged = key
        elif [each.value for each in kv.Range(etcd.RangeRequest(key=key), **UNARY).kvs] != [key]:
            failure = "stale read"
    except grpc.RpcError as error:
        failure = f"{error.code().name}: {error.details()}"
    report("get" if is_get else "put", number, sent, failure)


def watch() -> None:
    create = etcd.WatchCreateRequest(key=prefix.encode(), range_end=prefix.encode() + b"\xff", start_revision=1)
    while True:
        with contextlib.suppress(grpc.RpcError):
            requests = iter([etcd.WatchRequest(create_request=create)])
            for response in services.WatchStub(channel).Watch(requests, **STREAM):
                for event in response.events:
                    report("event", event.kv.key.decode())
                    create.start_revision = event.kv.mod_revision + 1
                if response.canceled:
                    report("watch-broken", "canceled:", response.cancel_reason)
                    break
        time.sleep(INTERVAL_SECONDS)


def hold_lease() -> None:
    leases, lease = services.LeaseStub(channel), 0
    while True:
        with contextlib.suppress(grpc.RpcError):
            lease = lease or leases.LeaseGrant(etcd.LeaseGrantRequest(TTL=LEASE_SECONDS), **UNARY).ID
            for response in leases.LeaseKeepAlive(renewals(lease), **STREAM):
                if response.TTL <= 0:
                    report("lease-lost", lease, "expired")
                    lease = 0
                    break
                report("renewed", lease)
        time.sleep(INTERVAL_SECONDS)


def renewals(lease: int) -> Iterator[object]:
    while True:
        yield etcd.LeaseKeepAliveRequest(ID=lease)
        time.sleep(LEASE_SECONDS / 3)


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def report(*fields: object) -> None:
    # A single write, so that the lines of different threads do not interleave.
    line = " ".join(map(str, [now_ms(), *fields])).replace("\n", " ")
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


main()
