"""Sends HTTP/1.1 requests to a member, on a connection that stays open between them."""

import base64
import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse

from lib.common import check
from lib.rpc import TIMEOUT_SECONDS

from .pipeline import Fields
from .store import Store

KEY_FIELD = b'"key"'


def send(store: Store, path: str, body: Fields | None = None, times: int = 1) -> int:
    """Sends a GET, or a POST of `body` as JSON. Returns the number of keys in the responses."""
    encoded = encode(body) if body is not None else None
    with connected(store) as connection:
        return sum(request(store, connection, path, encoded).read().count(KEY_FIELD) for _ in range(times))


def watch(store: Store, fields: Fields, events: int) -> int:
    """Creates a watch, and returns the number of its events once there are enough."""
    received = 0
    with connected(store) as connection:
        response = request(store, connection, "/v3/watch", encode({"create_request": fields}))
        while received < events:
            message = response.readline()
            check(message, f"the gateway ended a watch after {received} of {events} events")
            received += message.count(KEY_FIELD)
    return received


@contextmanager
def connected(store: Store) -> Iterator[HTTPConnection]:
    address = store.member.client_url.removeprefix("http://")
    with closing(HTTPConnection(address, timeout=TIMEOUT_SECONDS)) as connection:
        yield connection


def request(store: Store, connection: HTTPConnection, path: str, body: bytes | None) -> HTTPResponse:
    token = dict(store.client.metadata).get("token")
    headers = {"Authorization": token} if token else {}
    connection.request("GET" if body is None else "POST", path, body, headers)
    response = connection.getresponse()
    check(response.status == 200, f"{path} returned status {response.status}")
    return response


def encode(body: Fields) -> bytes:
    return json.dumps(body, default=lambda data: base64.b64encode(data).decode()).encode()
