"""New connections, in cleartext and with mutual TLS."""

from lib.certificates import ECDSA, RSA, issue
from lib.common import check
from lib.rpc import Message

from ..scene import TOOL, Read, Row, Scene, Step, Write
from ..steps import ctl
from ..store import Store, TlsMember

LARGE_KEY = b"/large"


def use_tls(algorithm: tuple[str, ...]) -> Step:
    """Returns a step that gives the member and its clients one certificate with this kind of key."""

    def configure(store: Store) -> None:
        directory = store.directory
        issue(directory, "ca", algorithm=algorithm)
        issue(directory, "host", "subjectAltName=IP:127.0.0.1", algorithm=algorithm)
        member = TlsMember(store.member, directory / "ca.crt", directory / "host.crt", directory / "host.key")
        store.cluster.members = [member]

    return configure


def connect(store: Store) -> None:
    for _ in range(store.n):
        client = store.connect()
        store.cleanups.append(client.close)
        client.revision()


def probe_health(store: Store) -> None:
    for _ in range(store.n):
        status, body = store.member.get("/health")
        check(status == 200, f"/health returned {body}")


def put_large(store: Store) -> None:
    store.put(LARGE_KEY, store.random.randbytes(store.value_bytes))


def read_large(store: Store) -> list[Message]:
    return [store.client.range(key=LARGE_KEY) for _ in range(store.n // 3)]


TLS_ROWS: list[Row] = [
    Write("connect", connect),
    Read("health", probe_health),
    Read("ctl-get", ctl("get", "/absent"), of=TOOL, is_constant=True),
]

SCENES = [
    Scene("cleartext", n=30, unit="connections", rows=[Write("connect", connect)]),
    Scene("tls-rsa", n=30, unit="connections", configure=use_tls(RSA), rows=TLS_ROWS),
    Scene(
        "tls-ecdsa",
        n=30,
        unit="connections",
        value_bytes=1_000_000,
        configure=use_tls(ECDSA),
        rows=[*TLS_ROWS, Read("read-large", read_large, setup=put_large)],
    ),
]
