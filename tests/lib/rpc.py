"""A gRPC client for bulk data, where the JSON gateway would cost more than the store. Needs scripts/python-grpc."""

import random
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from typing import Any

import grpc  # type: ignore
import rpc_pb2  # type: ignore
import rpc_pb2_grpc  # type: ignore
from google.protobuf.message_factory import GetMessageClass  # type: ignore

from .common import REPOSITORY, Failure, NotYet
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


@dataclass(frozen=True)
class Method:
    """An RPC's HTTP/2 path and message classes."""

    path: str
    request: Any
    response: Any
    is_streaming: bool


class Client:
    """A connection to one member. A request's fields are keyword arguments, and its nested messages are dicts."""

    def __init__(self, member: Member, credentials: grpc.ChannelCredentials | None = None) -> None:
        self.name = member.name
        self.metadata: list[tuple[str, str]] = []
        address = member.client_url.partition("://")[2]
        if credentials:
            self.channel = grpc.secure_channel(address, credentials, CHANNEL_OPTIONS)
        else:
            self.channel = grpc.insecure_channel(address, CHANNEL_OPTIONS)
        self.kv = rpc_pb2_grpc.KVStub(self.channel)

    def close(self) -> None:
        self.channel.close()

    def log_in(self, name: str, password: str) -> None:
        self.metadata = []
        token = self.request("Authenticate", name=name, password=password).token
        self.metadata = [("token", token)]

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
        return rpc_pb2_grpc.WatchStub(self.channel).Watch(requests, timeout=TIMEOUT_SECONDS, metadata=self.metadata)

    def request(self, method: str, /, **fields: object) -> Message:
        """Calls a unary method of any service, such as `LeaseGrant`."""
        return self.call(method, find_method(method).request(**fields))

    def begin(self, method: str, /, **fields: object) -> Any:
        """Like `request`, but returns a future, or an iterator if the method streams its responses."""
        found = find_method(method)
        stub = self.stub(found)
        start = stub if found.is_streaming else stub.future
        return start(found.request(**fields), timeout=TIMEOUT_SECONDS, metadata=self.metadata)

    def call(self, method: str, request: Message) -> Message:
        try:
            return self.stub(find_method(method))(request, timeout=TIMEOUT_SECONDS, metadata=self.metadata)
        except grpc.RpcError as error:
            raise NotYet(f"{self.name}: {method}: {error.code().name}: {error.details()}") from None

    def stub(self, method: Method) -> Any:
        create = self.channel.unary_stream if method.is_streaming else self.channel.unary_unary
        return create(method.path, method.request.SerializeToString, method.response.FromString)


@cache
def find_method(name: str) -> Method:
    """Returns the method with this name, which is unique among etcd's services."""
    for module in service_modules():
        for service in module.DESCRIPTOR.services_by_name.values():
            if method := service.methods_by_name.get(name):
                return Method(
                    path=f"/{service.full_name}/{name}",
                    request=GetMessageClass(method.input_type),
                    response=GetMessageClass(method.output_type),
                    is_streaming=method.server_streaming,
                )
    raise Failure(f"etcd's API has no method {name}")


def service_modules() -> Iterator[Any]:
    yield rpc_pb2
    # scripts/python-grpc generates no stubs for these services. gRPC compiles them from the files in sys.path.
    sys.path.append(str(REPOSITORY / "proto/etcd"))
    yield grpc.protos("lock.proto")
    yield grpc.protos("election.proto")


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
