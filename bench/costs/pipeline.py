"""A gRPC client that sends thousands of messages in one write, on cleartext HTTP/2.

grpcio needs more CPU time per message than a member does. The member would wake up for each message, or for a batch if
the machine is busy, so its figure would mostly measure the client and the load.
"""

import selectors
import socket
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import islice
from struct import Struct
from typing import Any
from urllib.parse import urlsplit

from lib.common import check
from lib.rpc import TIMEOUT_SECONDS, Message, Method, find_method

# The formats and numbers of RFC 9113. A frame's header has a 24-bit length, a type, flags and a stream ID.
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_HEADER = Struct(">3sBBI")
SETTING = Struct(">HI")
FRAME_BYTES_MAX = 16_384
WINDOW_BYTES_DEFAULT = 65_535
WINDOW_BYTES_MAX = 2**31 - 1
SETTINGS_INITIAL_WINDOW_SIZE = 4
END_STREAM = 0x1
ACK = 0x1
END_HEADERS = 0x4
# gRPC's prefix of a message: whether it is compressed, and its length.
MESSAGE_HEADER = Struct(">?I")

Fields = dict[str, Any]


class Frame(IntEnum):
    DATA = 0
    HEADERS = 1
    RST_STREAM = 3
    SETTINGS = 4
    PING = 6
    WINDOW_UPDATE = 8


@dataclass
class Stream:
    id: int
    method: Method
    # Bytes that count against the member's flow control window.
    unacknowledged: int = 0
    outgoing: bytearray = field(default_factory=bytearray)
    incoming: bytearray = field(default_factory=bytearray)
    responses: deque[bytearray] = field(default_factory=deque)
    has_last_request: bool = False
    has_ended: bool = False


class Pipeline:
    """One connection. It queues requests until the caller waits for a response, and can receive 2 GiB in all."""

    def __init__(self, url: str, metadata: list[tuple[str, str]]) -> None:
        address = urlsplit(url)
        self.headers = [(":authority", address.netloc), ("te", "trailers"), ("content-type", "application/grpc")]
        self.headers += metadata
        self.socket = socket.create_connection((address.hostname, address.port or 0))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        self.socket.setblocking(False)
        self.streams: dict[int, Stream] = {}
        self.unsent: dict[int, Stream] = {}
        self.next_id = 1
        self.connection_window = WINDOW_BYTES_DEFAULT
        self.stream_window = WINDOW_BYTES_DEFAULT
        self.incoming = bytearray()
        self.outgoing = bytearray(PREFACE)
        self.queue_frame(Frame.SETTINGS, 0, 0, SETTING.pack(SETTINGS_INITIAL_WINDOW_SIZE, WINDOW_BYTES_MAX))
        self.queue_frame(Frame.WINDOW_UPDATE, 0, 0, (WINDOW_BYTES_MAX - WINDOW_BYTES_DEFAULT).to_bytes(4))

    def close(self) -> None:
        self.socket.close()

    def call_all(self, method: str, requests: Iterable[Fields], concurrency: int) -> list[Message]:
        """Calls a unary method in rounds of a fixed size, so that batching does not depend on the client's speed."""
        responses = []
        remaining = iter(requests)
        while batch := list(islice(remaining, concurrency)):
            streams = [self.open(method) for _ in batch]
            for stream, request in zip(streams, batch, strict=True):
                self.send(stream, request)
                stream.has_last_request = True
            responses += [self.receive(stream) for stream in streams]
        return responses

    def open(self, method: str) -> Stream:
        stream = Stream(self.next_id, find_method(method))
        self.next_id += 2
        self.streams[stream.id] = stream
        headers = [(":method", "POST"), (":scheme", "http"), (":path", stream.method.path), *self.headers]
        # A zero byte starts a literal field that HPACK does not index.
        block = b"".join(b"\0" + hpack_string(name) + hpack_string(value) for name, value in headers)
        self.queue_frame(Frame.HEADERS, END_HEADERS, stream.id, block)
        return stream

    def send(self, stream: Stream, request: Fields) -> None:
        message = stream.method.request(**request).SerializeToString()
        stream.outgoing += MESSAGE_HEADER.pack(False, len(message)) + message
        self.unsent[stream.id] = stream

    def receive(self, stream: Stream) -> Message:
        while not stream.responses:
            # The status is unknown, because this client does not decode headers.
            check(not stream.has_ended, f"{stream.method.path} ended with an error instead of a response")
            self.queue_data()
            self.transfer()
        return stream.method.response.FromString(bytes(stream.responses.popleft()))

    def queue_frame(self, kind: Frame, flags: int, stream_id: int, payload: bytes | bytearray = b"") -> None:
        self.outgoing += FRAME_HEADER.pack(len(payload).to_bytes(3), kind, flags, stream_id) + payload

    def queue_data(self) -> None:
        """Frames as much of the requests as flow control allows."""
        for stream in list(self.unsent.values()):
            while stream.outgoing:
                allowed = min(FRAME_BYTES_MAX, self.connection_window, self.stream_window - stream.unacknowledged)
                if allowed <= 0:
                    break
                payload = take(stream.outgoing, allowed)
                self.connection_window -= len(payload)
                stream.unacknowledged += len(payload)
                is_last = stream.has_last_request and not stream.outgoing
                self.queue_frame(Frame.DATA, END_STREAM if is_last else 0, stream.id, payload)
            if not stream.outgoing:
                del self.unsent[stream.id]

    def transfer(self) -> None:
        """Waits until the socket is ready, then writes and reads once."""
        with selectors.PollSelector() as selector:
            selector.register(self.socket, selectors.EVENT_READ | (selectors.EVENT_WRITE if self.outgoing else 0))
            ready = selector.select(TIMEOUT_SECONDS)
        check(ready, f"the member sent nothing for {TIMEOUT_SECONDS} s")
        _, events = ready[0]
        if events & selectors.EVENT_WRITE:
            del self.outgoing[: self.socket.send(self.outgoing)]
        if events & selectors.EVENT_READ:
            received = self.socket.recv(1 << 20)
            check(received, "the member closed the connection")
            self.incoming += received
            self.read_frames()

    def read_frames(self) -> None:
        while len(self.incoming) >= FRAME_HEADER.size:
            length, kind, flags, stream_id = FRAME_HEADER.unpack_from(self.incoming)
            frame_bytes = FRAME_HEADER.size + int.from_bytes(length)
            if len(self.incoming) < frame_bytes:
                return
            payload = take(self.incoming, frame_bytes)[FRAME_HEADER.size :]
            if stream_id == 0:
                self.on_connection_frame(kind, flags, payload)
            elif stream_id in self.streams:
                self.on_stream_frame(self.streams[stream_id], kind, flags, payload)

    def on_connection_frame(self, kind: int, flags: int, payload: bytearray) -> None:
        if kind == Frame.WINDOW_UPDATE:
            self.connection_window += int.from_bytes(payload)
        elif kind == Frame.PING and not flags & ACK:
            self.queue_frame(Frame.PING, ACK, 0, payload)
        elif kind == Frame.SETTINGS and not flags & ACK:
            for setting, value in SETTING.iter_unpack(payload):
                if setting == SETTINGS_INITIAL_WINDOW_SIZE:
                    self.stream_window = value
            self.queue_frame(Frame.SETTINGS, ACK, 0)

    def on_stream_frame(self, stream: Stream, kind: int, flags: int, payload: bytearray) -> None:
        if kind == Frame.WINDOW_UPDATE:
            stream.unacknowledged -= int.from_bytes(payload)
        elif kind == Frame.DATA:
            stream.incoming += payload
            read_messages(stream)
        elif kind == Frame.RST_STREAM or (kind == Frame.HEADERS and flags & END_STREAM):
            stream.has_ended = True
            del self.streams[stream.id]


def read_messages(stream: Stream) -> None:
    while len(stream.incoming) >= MESSAGE_HEADER.size:
        _, length = MESSAGE_HEADER.unpack_from(stream.incoming)
        if len(stream.incoming) < MESSAGE_HEADER.size + length:
            return
        del stream.incoming[: MESSAGE_HEADER.size]
        stream.responses.append(take(stream.incoming, length))


def take(buffer: bytearray, count: int) -> bytearray:
    """Removes and returns at most `count` bytes from the front."""
    front = buffer[:count]
    del buffer[:count]
    return front


def hpack_string(text: str) -> bytes:
    """Encodes a string without Huffman coding. Its length has a 7-bit prefix (RFC 7541, section 5.1)."""
    if len(text) < 127:
        return bytes([len(text)]) + text.encode()
    length = bytearray([127])
    rest = len(text) - 127
    while rest >= 128:
        length.append(128 + rest % 128)
        rest //= 128
    length.append(rest)
    return bytes(length) + text.encode()
