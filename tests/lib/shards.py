"""Splits a suite into shards of about equal duration."""

import re
from collections.abc import Mapping


def select(shard: str, seconds: Mapping[str, float]) -> list[str]:
    """Returns the tests of shard `K/N`, longest first. Each key of `seconds` is in exactly one of the N shards."""
    match = re.fullmatch(r"(\d+)/(\d+)", shard)
    if not match or not 1 <= int(match[1]) <= int(match[2]) <= len(seconds):
        raise SystemExit(f"--shard is {shard!r}: use K/N with 1 <= K <= N <= {len(seconds)}, the number of tests")
    shards: list[list[str]] = [[] for _ in range(int(match[2]))]
    for name in sorted(seconds, key=lambda name: (-seconds[name], name)):
        shortest = min(shards, key=lambda names: sum(seconds[each] for each in names))
        shortest.append(name)
    return shards[int(match[1]) - 1]
