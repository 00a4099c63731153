"""Hosts and the links between them.

Each host is a network namespace. The test's own namespace routes between them, and drops or throttles peer traffic.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from lib.common import (
    Json,
    require,
    run,
)

# A tmpfs of the test's mount namespace, so that nothing is left behind and a busy disk does not affect the results.
WORK = Path("/run")
CLIENT_NETWORK = "10.1.0.0/16"
PEER_NETWORK = "10.2.0.0/16"

# Pairs of a source and a destination address.
Links = set[tuple[str, str]]


def set_up_router() -> None:
    """Prepares the test's new network and mount namespaces."""
    run("mount", "-t", "tmpfs", "tmpfs", WORK)
    run("ip", "link", "set", "lo", "up")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")


class Host:
    """A network namespace whose client interface has `address`, and reaches only the network `route`."""

    def __init__(self, name: str, address: str, route: str = CLIENT_NETWORK) -> None:
        self.name, self.address = name, address
        self.enter = ["ip", "netns", "exec", name]
        run("ip", "netns", "add", name)
        run("ip", "-netns", name, "link", "set", "lo", "up")
        self.add_interface(address, route)

    def add_interface(self, address: str, route: str) -> None:
        """Links this host to the router. Both ends of the link are named after `address`."""
        gateway = ".".join([*address.split(".")[:2], "0", "1"])
        run("ip", "link", "add", address, "type", "veth", "peer", "name", address, "netns", self.name)
        link = f"link set {address} up\naddress add {{}} peer {{}} dev {address}\n"
        run("ip", "-batch", "-", stdin=link.format(gateway, address))
        inside = link.format(address, gateway) + f"route add {route} via {gateway}\n"
        run("ip", "-netns", self.name, "-batch", "-", stdin=inside)

    def is_connected_to(self, address: str) -> bool:
        return bool(run(*self.enter, "ss", "-Htn", "state", "established", "dst", address))


def links_between(one_side: list[str], other_side: list[str]) -> Links:
    outward = {(one, other) for one in one_side for other in other_side if one != other}
    return outward | {(other, one) for one, other in outward}


def cut(one_side: list[str], other_side: list[str]) -> AbstractContextManager[None]:
    return drop_packets(links_between(one_side, other_side))


@contextmanager
def drop_packets(links: Links, percent: int = 100, seconds_max: float = 3600) -> Iterator[None]:
    """Silently drops packets, and fails if there were none. The kernel keeps `seconds_max` even on a busy machine."""
    elements = ", ".join(f"{source} . {destination}" for source, destination in links)
    rules = f"""table ip cut {{
        counter dropped {{}}
        set links {{
            type ipv4_addr . ipv4_addr
            timeout {round(seconds_max * 1000)}ms
            elements = {{ {elements} }}
        }}
        chain forward {{
            type filter hook forward priority 0
            ip saddr . ip daddr @links numgen random mod 100 <= {percent - 1} counter name dropped drop
        }}
    }}\n"""
    run("nft", "--file", "-", stdin=rules)
    try:
        yield
        listed = json.loads(run("nft", "--json", "list", "counter", "ip", "cut", "dropped"))
        require(listed["nftables"][-1]["counter"]["packets"], "the cut dropped no packet")
    finally:
        run("nft", "delete", "table", "ip", "cut")


@contextmanager
def throttle(address: str, bytes_per_second: int, enter: Sequence[str] = ()) -> Iterator[None]:
    """Limits the rate of the traffic to `address`, or from it if `enter` is that of its host."""
    limit = ["tbf", "rate", f"{bytes_per_second}bps", "burst", "64kb", "latency", "100ms"]
    run(*enter, "tc", "qdisc", "add", "dev", address, "root", *limit)
    try:
        yield
    finally:
        run(*enter, "tc", "qdisc", "delete", "dev", address, "root")


def throttle_statistics(address: str, enter: Sequence[str]) -> Json:
    return json.loads(run(*enter, "tc", "-json", "-statistics", "qdisc", "show", "dev", address))[0]
