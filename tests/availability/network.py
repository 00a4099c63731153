"""Hosts and the links between them.

Each host is a network namespace. The test's own namespace routes between them, and drops or throttles peer traffic.
"""

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from lib.common import (
    require,
    run,
)

# A tmpfs of the test's mount namespace, so that nothing is left behind and a busy disk does not affect the results.
WORK = Path("/run")
CLIENT_NETWORK = "10.1.0.0/16"
PEER_NETWORK = "10.2.0.0/16"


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


@contextmanager
def cut(one_side: Iterable[str], other_side: Iterable[str]) -> Iterator[None]:
    """Silently drops all packets between two groups of addresses. Fails if there were none to drop."""
    one, other = ("{" + ",".join(side) + "}" for side in (one_side, other_side))
    rules = f"""table ip cut {{
        counter dropped {{}}
        chain forward {{
            type filter hook forward priority 0
            ip saddr {one} ip daddr {other} counter name dropped drop
            ip saddr {other} ip daddr {one} counter name dropped drop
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
def throttle(address: str, bytes_per_second: int) -> Iterator[None]:
    """Limits the rate of the traffic to `address`."""
    rate = f"{bytes_per_second}bps"
    run("tc", "qdisc", "add", "dev", address, "root", "tbf", "rate", rate, "burst", "64kb", "latency", "100ms")
    try:
        yield
    finally:
        run("tc", "qdisc", "delete", "dev", address, "root")
