"""Turns a probe's output into kinds: descriptions without the details that differ between runs."""

import re
from collections.abc import Iterator
from typing import NamedTuple

CODES = (
    *("OK", "Canceled", "Unknown", "InvalidArgument", "DeadlineExceeded", "NotFound", "AlreadyExists"),
    *("PermissionDenied", "ResourceExhausted", "FailedPrecondition", "Aborted", "OutOfRange", "Unimplemented"),
    *("Internal", "Unavailable", "DataLoss", "Unauthenticated"),
)
WATCH_TITLES = {
    "busy": "plain watch",
    "quiet": "plain watch",
    "compacted": "plain watch behind a compaction",
    "progress": "progress_notify watch",
}
# The limits of a signed 32-bit integer, of Lua's number formatting, and of a double.
SIZES = {"2^31 or more": 2**31, "more than 14 digits": 10**14, "more than 2^53": 2**53 + 1}
# Errors that a client's own library or nginx makes up, as patterns for the start of "CODE: TEXT". Their wording depends
# on the library, and on the step at which a connection broke, so each group is one kind for all calls and streams.
LOCAL_ERRORS = {
    "deadline exceeded": [
        r"DeadlineExceeded: (context deadline exceeded|deadline exceeded|socket: timeout|latest balancer error)",
        r"DeadlineExceeded: .*RST_STREAM with error code:? (8|CANCEL)",
    ],
    # A server that notices the deadline first resets the stream.
    "stream reset with CANCEL": [r"Canceled: (call cancelled|.*RST_STREAM with error code:? (8|CANCEL))"],
    "connection failed": [
        r"Unavailable: socket: (closed|connection refused|connection reset by peer|broken pipe)",
        r"Unavailable: (connection error|error reading from server|closing transport|transport is closing)",
        r"Unavailable: (connection dropped|no connection established|read ECONNRESET|write E(CONNRESET|PIPE))",
        r"Unavailable: (subchannel not ready|write failed with error)",
        # etcd3 closes its channel after an error, which also fails the calls that were about to use it.
        r"Unavailable: channel closed before call started",
        r"Unavailable: (failed to connect to all addresses|stream removed \((socket closed|recvmsg|sendmsg))",
    ],
    "nginx reached no member": [
        r"Unavailable: .*(status code|status:|from server:) 502",
        r"Unknown: HTTP 502 without JSON",
    ],
    "nginx lost the member": [
        r"Internal: .*RST_STREAM with (error )?code:? (2|INTERNAL_ERROR)\b",
        r"Internal: stream removed \(data frame with END_STREAM flag received\)",
    ],
    "etcd3 avoids all hosts": [r"Unknown: Execution prevented because the circuit breaker is open"],
}


class Kind(NamedTuple):
    text: str
    # Whether the application's call returned this error, so that no retry hid it.
    fails_call: bool = False


def kinds_of(library: str, fields: list[str]) -> Iterator[Kind]:
    """Yields the kinds in a line of a probe.

    etcd treats all libraries alike, so a kind names the library only if it is that library's reaction.
    """
    match fields:
        case ["ok", _]:
            pass
        case ["status" | "failed" as verb, subject, code, *words]:
            text = status(code, words)
            yield Kind(local_error(text) or f"{subject}: {text}", verb == "failed")
        case ["http", http_status, code]:
            yield Kind(f"JSON error: HTTP {http_status} for {CODES[int(code)]}")
        case ["empty", watch]:
            yield Kind(f"{WATCH_TITLES[watch]}: response without events")
        case ["canceled", created, compacted, *words]:
            yield Kind(f"watch canceled: created={created} compacted={compacted} reason={normalize(words)!r}")
        case ["gave-up", code, *words]:
            yield Kind(f"watch not resumed by {library}: {status(code, words)}")
        case ["lease-lost"]:
            yield Kind("lease lost")
        case ["number", field, value]:
            yield from (Kind(f"number: {field} of {size}") for size, limit in SIZES.items() if abs(int(value)) >= limit)
            if int(value) < 0:
                yield Kind(f"number: {field} below 0")
        case ["wrong-compare"]:
            yield Kind("JSON compare: fails with the current revision")
        case _:
            raise ValueError(f"the {library} probe printed an unknown line: {fields}")


def status(code: str, words: list[str]) -> str:
    name = CODES[int(code)]
    return name if name == "OK" else f"{name}: {normalize(words)}"


def local_error(text: str) -> str | None:
    for name, patterns in LOCAL_ERRORS.items():
        if any(re.match(pattern, text, re.IGNORECASE) for pattern in patterns):
            return f"local: {name}"
    return None


def normalize(words: list[str]) -> str:
    """Replaces addresses, IDs, long numbers and durations."""
    text = re.sub(r"\b\d+(\.\d+){3}(:\d+)?", "ADDRESS", " ".join(words))
    return re.sub(r"\b[0-9a-f]{12,16}\b|\b\d{4,}\b|\b\d+\.\d+", "N", text)
