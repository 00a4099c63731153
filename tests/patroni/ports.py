"""Ports on loopback that the kernel chooses, and that nobody else gets while a server is down."""

import contextlib, socket
from collections.abc import Iterator


@contextlib.contextmanager
def reserved_ports(count: int) -> Iterator[list[int]]:
    """A server may listen on a port beside the socket that is bound here, as both allow the address to be used again.

    Without that socket the kernel could give the port of a killed server to any connection as its own end.
    """
    with contextlib.ExitStack() as sockets:
        ports = []
        for _ in range(count):
            one = sockets.enter_context(socket.socket())
            one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            one.bind(("127.0.0.1", 0))
            ports.append(one.getsockname()[1])
        yield ports
