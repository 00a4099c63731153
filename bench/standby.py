"""Measures a standby 100 ms from its source, under 600 pod updates/s: its lag, and the time to open it once the source is silent.

Prints one Markdown table. Fails unless the standby ends with the source's keys. The data goes to TMPDIR.
"""

import argparse
import asyncio
import bisect
import contextlib
import signal
import statistics
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import large
import pods  # Also puts `lib` on the module path.
from lib.common import REPOSITORY, TARGET, check, check_alive, run, running, wait_until
from lib.members import Member
from restore import digest

ONE_WAY_SECONDS = 0.05
SAMPLE_INTERVAL_SECONDS = 0.02
# Lets the link queue more than its bandwidth-delay product.
QUEUED_READS_MAX = 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="directory with dipper and dipperctl")
    parser.add_argument("--seconds", type=int, default=60, help="length of the measurement (default: 60)")
    parser.add_argument("--rate", type=int, default=pods.RATE, help="updates/s (default: %(default)s)")
    options = parser.parse_args()
    # Exit through the `finally` blocks, which stop the members and delete their data.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    clientv3 = str(TARGET / "bench-clientv3")
    run("env", "CGO_ENABLED=0", "go", "build", "-C", REPOSITORY / "bench/clientv3", "-buildvcs=false", "-o", clientv3, ".")
    dipper, dipperctl = str(options.build / "dipper"), str(options.build / "dipperctl")
    with large.new_cluster(dipper) as source, large.new_cluster(dipper) as standby, slow_link(source.members) as endpoints:
        bench = large.Run(source, dipperctl, clientv3, pods.PODS)
        large.fill(bench, bench.pod_count)
        destination = ",".join(member.client_url for member in standby.members)
        original, copy, log = source.members[0], standby.members[0], standby.directory / "follow.log"
        with running(log, dipperctl, "--endpoints", endpoints, "follow", destination) as follow:

            def is_current() -> bool:
                check_alive(follow, log)
                return revision(copy) == revision(original)

            wait_until("the fill", is_current, 600)
            with large.steady_load(bench, options.rate):
                first = revision(original)
                lags = measure_lags(original, copy, options.seconds)
                rate = (revision(original) - first) / options.seconds
            wait_until("the standby to catch up", is_current, 600)
            expected = digest(original)
            source.send(*source.members, how=signal.SIGSTOP)
            began = time.monotonic()
            run(dipperctl, "follow", "--end", destination)
            opened = time.monotonic() - began
        check(digest(copy) == expected, "the standby's keys differ from the source's")
    p50, p99 = statistics.median(lags), statistics.quantiles(lags, n=100)[-1]
    print("| Updates/s | Lag p50, ms | p99 | Maximum | `follow --end`, s |\n|---:|---:|---:|---:|---:|")
    print(f"| {rate:.0f} | {p50 * 1000:.0f} | {p99 * 1000:.0f} | {max(lags) * 1000:.0f} | {opened:.1f} |")


def revision(member: Member) -> int:
    return int(member.call("kv/range", key=b"none", serializable=True)["header"]["revision"])


def measure_lags(source: Member, standby: Member, seconds: int) -> list[float]:
    """Returns, for each sample of the standby, how long ago the source first had a later revision."""
    revisions: list[int] = []
    times: list[float] = []
    lags, end = [], time.monotonic() + seconds
    while (now := time.monotonic()) < end:
        times.append(now)
        revisions.append(revision(source))
        lacking = bisect.bisect_right(revisions, revision(standby))
        lags.append(time.monotonic() - times[lacking] if lacking < len(times) else 0)
        time.sleep(SAMPLE_INTERVAL_SECONDS)
    return lags


@contextlib.contextmanager
def slow_link(members: list[Member]) -> Iterator[str]:
    """Yields endpoints that lead to `members`, with a delay in each direction."""
    loop = asyncio.new_event_loop()

    async def listen(member: Member) -> str:
        async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            url = urlsplit(member.client_url)
            far_reader, far_writer = await asyncio.open_connection(url.hostname, url.port, limit=1 << 20)
            await asyncio.gather(relay(reader, far_writer), relay(far_reader, writer), return_exceptions=True)

        server = await asyncio.start_server(connect, "127.0.0.1", 0)
        return f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    endpoints = ",".join(loop.run_until_complete(listen(member)) for member in members)
    threading.Thread(target=loop.run_forever, daemon=True).start()
    yield endpoints


async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(QUEUED_READS_MAX)

    async def receive() -> None:
        data = b"-"
        while data:
            data = await reader.read(1 << 20)
            await queue.put((time.monotonic() + ONE_WAY_SECONDS, data))

    async def send() -> None:
        with contextlib.closing(writer):
            while (item := await queue.get())[1]:
                await asyncio.sleep(item[0] - time.monotonic())
                writer.write(item[1])
                await writer.drain()

    await asyncio.gather(receive(), send())


if __name__ == "__main__":
    main()
