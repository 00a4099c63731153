"""Reduces a row's result to a number that is the same on both stores."""

import zlib

from lib.rpc import Message


def checksum(result: Message, *, ignore_mod_revisions: bool) -> int | None:
    """Accepts None, a number, bytes, a protobuf message, or a list of these, whose order does not count."""
    if result is None or isinstance(result, int):
        return result
    if isinstance(result, bytes):
        return zlib.crc32(result)
    if isinstance(result, list):
        return len(result) + sum(checksum(item, ignore_mod_revisions=ignore_mod_revisions) or 0 for item in result)
    if hasattr(result, "header"):
        for name in ("cluster_id", "member_id", "raft_term"):
            result.header.ClearField(name)
    if ignore_mod_revisions:
        for pair in key_values(result):
            pair.ClearField("mod_revision")
    return zlib.crc32(result.SerializeToString())


def key_values(message: Message) -> list[Message]:
    """Returns the key-value pairs of a range response or an event."""
    if hasattr(message, "kvs"):
        return list(message.kvs)
    return [getattr(message, name) for name in ("kv", "prev_kv") if hasattr(message, name) and message.HasField(name)]
