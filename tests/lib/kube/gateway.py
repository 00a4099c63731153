"""A client of the JSON gateway. It shares no code with Dipper, and it never retries a write."""

import base64
import http
import json
import ssl
import time

from lib.common import Json, fetch, require

# A new member rejects a token that is older than 5 minutes. A client library would log in again and repeat the request.
LOGIN_EVERY_SECONDS = 120


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def decode(text: str) -> str:
    return base64.b64decode(text).decode()


class Gateway:
    """Opens a connection for each request, so that a Service spreads the requests over its members."""

    def __init__(self, host: str, password: str | None, tls: ssl.SSLContext | None = None, timeout: float = 30) -> None:
        self.host, self.password, self.tls, self.timeout = host, password, tls, timeout
        self.token, self.logged_in_at = "", 0.0

    def call(self, path: str, **request: Json) -> Json:
        """Sends a request as root, or anonymously if there is no password."""
        if self.password is not None and (not self.token or time.monotonic() > self.logged_in_at + LOGIN_EVERY_SECONDS):
            self.token, self.logged_in_at = "", time.monotonic()
            self.token = self.post("auth/authenticate", {"name": "root", "password": self.password})["token"]
        return self.post(path, request)

    def post(self, path: str, request: Json) -> Json:
        url = f"{'https' if self.tls else 'http'}://{self.host}:2379/v3/{path}"
        headers = {"Authorization": self.token} if self.token else {}
        status, body = fetch(url, json.dumps(request), self.timeout, self.tls, headers)
        if status == http.HTTPStatus.UNAUTHORIZED:
            self.token = ""
        require(status == http.HTTPStatus.OK, f"{path} at {self.host}: {status} {body}")
        return json.loads(body)
