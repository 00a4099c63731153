"""The grpcio probe of the kinds suite. tests/kinds/probes.py describes its arguments and output.

Plain gRPC has no watch or lease library, so this program reopens those streams itself.
"""

import os
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

import grpc  # type: ignore
import rpc_pb2 as etcd  # type: ignore
import rpc_pb2_grpc as services  # type: ignore

INTERVAL_SECONDS = 0.2
TIMEOUT_SECONDS = 5
LEASE_SECONDS = 6

Message = Any

endpoints, prefix = sys.argv[1:]
channel = grpc.insecure_channel("ipv4:" + endpoints.replace("http://", ""))
largest: dict[str, int] = defaultdict(int)


def main() -> None:
    for name in ("busy", "quiet", "compacted", "progress"):
        threading.Thread(target=watch, args=[name]).start()
    threading.Thread(target=hold_lease).start()
    kv, key = services.KVStub(channel), f"{prefix}busy".encode()
    while True:
        threading.Thread(target=call, args=["write", kv.Put, etcd.PutRequest(key=key, value=b"value")]).start()
        threading.Thread(target=call, args=["read", kv.Range, etcd.RangeRequest(key=key)]).start()
        time.sleep(INTERVAL_SECONDS)


def call(subject: str, method: Callable[..., Message], request: Message) -> Message | None:
    try:
        response = method(request, timeout=TIMEOUT_SECONDS)
    except grpc.RpcError as error:
        report("failed", subject, error.code().value[0], error.details())
        return None
    observe_numbers(response)
    report("ok", subject)
    return response


def receive(subject: str, stream: Any) -> Iterator[Message]:
    """Yields the responses of a stream, and reports its end. Cancels the stream if the caller stops early."""
    try:
        for response in stream:
            # grpcio can yield a message of 0 bytes before nginx's error 502, although no member sent it.
            if response.ByteSize() == 0 and ends_with_bad_gateway(stream):
                continue
            observe_numbers(response)
            yield response
        report("status", subject, 0)
    except grpc.RpcError as error:
        report("status", subject, error.code().value[0], error.details())
    finally:
        stream.cancel()


def ends_with_bad_gateway(stream: Any) -> bool:
    try:
        error = stream.exception(timeout=TIMEOUT_SECONDS)
    except grpc.FutureTimeoutError:
        return False
    return error is not None and "status: 502" in error.details()


def watch(name: str) -> None:
    create = etcd.WatchCreateRequest(key=f"{prefix}{name}".encode(), progress_notify=name == "progress")
    subject, metadata = ("hasleader-watch", [("hasleader", "true")]) if name == "progress" else ("watch", [])
    while True:
        requests = iter([etcd.WatchRequest(create_request=create)])
        for response in receive(subject, services.WatchStub(channel).Watch(requests, metadata=metadata)):
            if response.canceled:
                flags = [str(bool(flag)).lower() for flag in (response.created, response.compact_revision)]
                report("canceled", *flags, response.cancel_reason)
                create.start_revision = 0
                break
            if response.created:
                create.start_revision = create.start_revision or response.header.revision + 1
            elif response.events:
                report("ok", name)
                create.start_revision = response.events[-1].kv.mod_revision + 1
            else:
                report("empty", name)
                create.start_revision = response.header.revision + 1
        time.sleep(INTERVAL_SECONDS)


def hold_lease() -> None:
    leases, lease = services.LeaseStub(channel), None
    while True:
        if lease := lease or call("write", leases.LeaseGrant, etcd.LeaseGrantRequest(TTL=LEASE_SECONDS)):
            for response in receive("keep-alive", leases.LeaseKeepAlive(renewals(lease.ID))):
                if response.TTL <= 0:
                    report("lease-lost")
                    lease = None
                    break
                report("ok", "renewal")
        time.sleep(INTERVAL_SECONDS)


def renewals(lease: int) -> Iterator[Message]:
    while True:
        yield etcd.LeaseKeepAliveRequest(ID=lease)
        time.sleep(LEASE_SECONDS / 3)


def observe_numbers(message: Message) -> None:
    for field, values in message.ListFields():
        for value in values if field.is_repeated else [values]:
            if field.message_type:
                observe_numbers(value)
            elif type(value) is int and abs(value) > largest[field.name]:
                largest[field.name] = abs(value)
                report("number", field.name, value)


def report(*fields: object) -> None:
    # A single write, so that the lines of different threads do not interleave.
    line = " ".join(map(str, [time.time_ns() // 1_000_000, *fields])).replace("\n", " ")
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


main()
