"""The data: long-lived objects of mixed sizes, and a recurring job that writes a batch and deletes an older one."""

import random
from collections.abc import Iterable

from lib.rpc import compressible

from .model import Model

FOLDERS = 20
SMALL_BYTES, MEDIUM_BYTES, LARGE_BYTES = 100, 2000, 12_000
MEAN_BYTES_MAX = 4000
# The job's values are too small for blobs. Its live batches exceed the back-reference window, and each delete is too
# large to embed the values. Every delete therefore references old events.
BATCH_KEYS, BATCH_VALUE_BYTES = 2500, 8000
BATCH_MEGABYTES = BATCH_KEYS * BATCH_VALUE_BYTES // 1_000_000
LIVE_ROUNDS, RETAINED_ROUNDS = 4, 5


class Workload:
    def __init__(self, model: Model, keys: int, mean_bytes: float, seed: int) -> None:
        self.model, self.keys = model, keys
        self.random = random.Random(seed)
        # Large values hold about 60% of the bytes.
        self.large_share = 0.6 * (mean_bytes - SMALL_BYTES) / (LARGE_BYTES - SMALL_BYTES)
        self.medium_share = 0.4 * (mean_bytes - SMALL_BYTES) / (MEDIUM_BYTES - SMALL_BYTES)
        # The revision at the end of each round of the job.
        self.rounds: list[int] = []

    def put(self, numbers: Iterable[int]) -> None:
        self.model.write((self.key(number), self.value()) for number in numbers)

    def update(self, count: int) -> None:
        """Overwrites random objects with values of new sizes, and deletes 10% as many."""
        numbers = self.random.sample(range(self.keys), min(count, self.keys // 5))
        self.put(numbers)
        self.model.write((self.key(number), None) for number in numbers[::10])

    def run_job(self) -> None:
        number = len(self.rounds)
        keys = (batch_folder(number) + b"%04d" % each for each in range(BATCH_KEYS))
        self.model.write((key, self.random.randbytes(BATCH_VALUE_BYTES)) for key in keys)
        if number >= LIVE_ROUNDS:
            self.model.delete_folder(batch_folder(number - LIVE_ROUNDS))
        self.rounds.append(self.model.revision)
        if number >= RETAINED_ROUNDS:
            self.model.cluster.client.compact(self.rounds[number - RETAINED_ROUNDS])

    def end_job(self) -> None:
        for number in range(len(self.rounds))[-LIVE_ROUNDS:]:
            self.model.delete_folder(batch_folder(number))

    def key(self, number: int) -> bytes:
        return object_folder(number * FOLDERS // self.keys) + b"%09d" % number

    def value(self) -> bytes:
        draw = self.random.random()
        if draw < self.large_share:
            return compressible(self.random, LARGE_BYTES)
        return compressible(self.random, MEDIUM_BYTES if draw < self.large_share + self.medium_share else SMALL_BYTES)


def object_folder(number: int) -> bytes:
    return b"/objects/%02d/" % number


def batch_folder(number: int) -> bytes:
    return b"/batches/%04d/" % number
