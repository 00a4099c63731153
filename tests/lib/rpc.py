"""A gRPC client for bulk data, where the JSON gateway would cost more than the store. Needs scripts/python-grpc."""

import random
from collections.abc import Iterable, Iterator
from typing import Any

import grpc  # type: ignore
import rpc_pb2  # type: ignore
import rpc_pb2_grpc  # type: ignore

from .common import NotYet
from .members import Member

Message = Any
# A key and its new value, or None to delete it.
Change = tuple[bytes, bytes | None]

TIMEOUT_SECONDS = 600
TXN_OPS_MAX = 1000
TXN_BYTES = 1_000_000
# The flags that members need for `batches`, and for several GB of data.
BULK_FLAGS = [f"--max-txn-ops={TXN_OPS_MAX}", f"--quota-backend-bytes={8 << 30}"]
CHANNEL_OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.enable_http_proxy", 0),
    # A new client must not inherit the reconnect backoff of an earlier one.
    ("grpc.use_local_subchannel_pool", 1),
]


class Client:
    """A connection to one member. A request's fields are keyword arguments, and its nested messages are dicts."""

    def __init__(self, member: Member) -> None:
        self.name = member.name
        self.channel = grpc.insecure_channel(member.client_url.removeprefix("http://"), CHANNEL_OPTIONS)
        self.kv = rpc_pb2_grpc.KVStub(self.channel)

    def close(self) -> None:
        self.channel.close()

    def range(self, **fields: object) -> Message:
        return self.call("Range", rpc_pb2.RangeRequest(**fields))

    def delete(self, **fields: object) -> Message:
        return self.call("DeleteRange", rpc_pb2.DeleteRangeRequest(**fields))

    def txn(self, **fields: object) -> Message:
        return self.call("Txn", rpc_pb2.TxnRequest(**fields))

    def compact(self, revision: int) -> None:
        self.call("Compact", rpc_pb2.CompactionRequest(revision=revision, physical=True))

    def revision(self) -> int:
        return int(self.range(key=b"-").header.revision)

    def write(self, changes: Iterable[Change], lease: int = 0) -> int:
        """Applies the changes in one transaction, and returns its revision."""
        request = rpc_pb2.TxnRequest()
        for key, value in changes:
            if value is None:
                request.success.add().request_delete_range.key = key
            else:
                put = request.success.add().request_put
                put.key, put.value, put.lease = key, value, lease
        return int(self.call("Txn", request).header.revision)

    def watch(self, watches: Iterable[dict[str, Any]]) -> Any:
        """Creates the watches on one stream. Returns an iterator of responses, which the caller must `cancel`."""
        requests = (rpc_pb2.WatchRequest(create_request=watch) for watch in watches)
        return rpc_pb2_grpc.WatchStub(self.channel).Watch(requests, timeout=TIMEOUT_SECONDS)

    def call(self, method: str, request: Message) -> Message:
        try:
            return getattr(self.kv, method)(request, timeout=TIMEOUT_SECONDS)
        except grpc.RpcError as error:
            raise NotYet(f"{self.name}: {method}: {error.code().name}: {error.details()}") from None


def prefix(key: bytes) -> dict[str, bytes]:
    """Returns the request fields that select all keys with this prefix."""
    return {"key": key, "range_end": key[:-1] + bytes([key[-1] + 1])}


def batches(changes: Iterable[Change]) -> Iterator[list[Change]]:
    """Groups changes of distinct keys into large transactions."""
    batch: list[Change] = []
    size = 0
    for key, value in changes:
        batch.append((key, value))
        size += len(key) + len(value or b"")
        if len(batch) == TXN_OPS_MAX or size >= TXN_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def compressible(source: random.Random, size: int) -> bytes:
    """Returns a random value that compresses to about a third."""
    part = source.randbytes(size // 3)
    return (3 * part).ljust(size)
