"""Fixed costs: the start of a tool or a member, and small requests to an almost empty store."""

from dataclasses import replace

from .. import gateway
from ..scene import BOTH, TOOL, Read, Row, Scene, Write
from ..steps import ctl, http, key, load_keys, repeat, uncompared
from ..store import Store


def get_on_new_connections(store: Store) -> int:
    return sum(gateway.send(store, "/v3/kv/range", {"key": key(0)}) for _ in range(100))


def put_and_compact(store: Store) -> None:
    for _ in range(20):
        store.client.compact(store.put(b"/status"))


ROWS: list[Row] = [
    Read("ctl-version", uncompared(ctl("version")), of=TOOL),
    Read("ctl-help", uncompared(ctl("--help")), of=TOOL),
    Read("ctl-get", ctl("get", key(0)), of=BOTH),
    Write("ctl-put", ctl("put", "/status", "ready"), times=5, of=TOOL),
    Read("ctl-endpoint-health", uncompared(ctl("endpoint", "health")), of=TOOL),
    Read("ctl-endpoint-status", uncompared(ctl("endpoint", "status", "--write-out=table")), of=TOOL),
    Read("ctl-member-list", uncompared(ctl("member", "list", "--write-out=json")), of=TOOL),
    Write("ctl-lock", ctl("lock", "/lock", "true"), times=5, of=TOOL),
    *(
        Read(f"{page}-x20", uncompared(http(f"/{page}", times=20)))
        for page in ("metrics", "health", "livez", "readyz", "version")
    ),
    Read("gateway-get-x200", http("/v3/kv/range", {"key": key(0)}, times=200)),
    Write("gateway-put-x200", http("/v3/kv/put", {"key": b"/status", "value": bytes(100)}, times=200)),
    Read("gateway-connect-x100", get_on_new_connections),
    Read("status-x100", repeat("Status", 100)),
    Read("member-list-x100", repeat("MemberList", 100)),
    Read("alarm-list-x100", repeat("Alarm", 100)),
    Write("compact-x20", put_and_compact),
    Write("start-after-kill", Store.start, setup=Store.kill),
]

SCENES = [
    Scene("fixed", n=10, unit="keys of {bytes}", fill=load_keys, rows=[replace(row, is_constant=True) for row in ROWS]),
]
