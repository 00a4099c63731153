"""Speaks to the members in ENDPOINTS through grpcio, that is gRPC's C core, which C++, Ruby and PHP use, too. What differs
from other libraries is how it writes headers: `:authority` is whatever the channel was opened with, here several addresses
or a socket, and it is written out once and then named by its place in the table of the connection.

LEARNER is a member without a vote, and SOCKET a socket in the file system."""

import os
import urllib.parse

import grpc
import rpc_pb2 as etcd
import rpc_pb2_grpc as services
from grpc_health.v1 import health_pb2, health_pb2_grpc

SECONDS_MAX = 10
# More than a connection's table has room for.
CALLS = 60
PUT_EACH = 20
ADDRESSES = [urllib.parse.urlsplit(url).netloc for url in os.environ["ENDPOINTS"].split(",")]
LEARNER = urllib.parse.urlsplit(os.environ["LEARNER"]).netloc
ROUND_ROBIN = '{"loadBalancingConfig": [{"round_robin": {}}]%s}'


def equal(actual, expected):
    assert actual == expected, f"{actual!r} instead of {expected!r}"


def use(target, *options):
    """Many calls and a watch on one channel: some headers stay, some change, and some are new."""
    # A connection of its own: what others have sent there is no help.
    options = [("grpc.use_local_subchannel_pool", 1), *options]
    with grpc.insecure_channel(target, options) as channel:
        kv, watch = services.KVStub(channel), services.WatchStub(channel)
        create = etcd.WatchRequest(create_request=etcd.WatchCreateRequest(key=b"grpcio"))
        events = watch.Watch(iter([create]), timeout=12 * SECONDS_MAX, wait_for_ready=True)
        assert next(events).created
        for i in range(CALLS):
            headers = [("same", "x" * 100), ("different", f"{i}" * (1 + i % 50)), (f"new-{i}", "y")]
            terms = {"timeout": SECONDS_MAX + i, "metadata": headers}
            if i % PUT_EACH == 0:
                value = f"{target} {i}".encode()
                kv.Put(etcd.PutRequest(key=b"grpcio", value=value), **terms)
                equal(next(events).events[0].kv.value, value)
            equal(kv.Range(etcd.RangeRequest(key=b"grpcio", serializable=True), **terms).count, 1)
        events.cancel()


def one_address():
    use(ADDRESSES[0])


def several_addresses():
    use("ipv4:" + ",".join(ADDRESSES))


def addresses_in_turn():
    use("ipv4:" + ",".join(ADDRESSES), ("grpc.service_config", ROUND_ROBIN % ""))


def socket():
    use("unix:" + os.environ["SOCKET"])


def any_authority():
    for authority in ("http://127.0.0.1:2379", "#initially=[http://a;http://b]", "a b", "%", "x," * 2000):
        use(ADDRESSES[0], ("grpc.default_authority", authority))


def large_headers():
    """More than fits into one frame of a client that has not heard of larger ones."""
    with grpc.insecure_channel("ipv4:" + ",".join(ADDRESSES)) as channel:
        for size in (100, 5000, 50_000, 100):
            headers = [("large", "z" * size), ("large-bin", bytes(range(256)))]
            services.KVStub(channel).Range(etcd.RangeRequest(key=b"grpcio"), timeout=SECONDS_MAX, metadata=headers)


def health():
    """Who asks for it is never sent to a member that refuses its requests."""
    asked = ROUND_ROBIN % ', "healthCheckConfig": {"serviceName": ""}'
    with grpc.insecure_channel(f"ipv4:{LEARNER},{ADDRESSES[0]}", [("grpc.service_config", asked)]) as channel:
        for _ in range(20):
            request = etcd.RangeRequest(key=b"grpcio")
            equal(services.KVStub(channel).Range(request, timeout=SECONDS_MAX, wait_for_ready=True).count, 1)
    with grpc.insecure_channel(ADDRESSES[0]) as channel:
        answer = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=SECONDS_MAX)
        equal(answer.status, health_pb2.HealthCheckResponse.SERVING)


for part in (one_address, several_addresses, addresses_in_turn, socket, any_authority, large_headers, health):
    part()
    print(f"ok {part.__name__}", flush=True)
