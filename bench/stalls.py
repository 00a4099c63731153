"""Why operations of `make bench NAME=soak` were slow. Those that overlap are one stall. Each is held against what a bystander saw of the
machine at that time, and against what the members logged. Times are milliseconds since 1970."""

import array, bisect, collections, datetime, json, os, pathlib, re, threading, time

SLOW_MS = 100
Stall = collections.namedtuple("Stall", "begin end operations longest")
NO_PROCESSOR, NO_DISK = "a bystander got no processor either", "a bystander waited for the disk, too"
NOT_RUN = "a thread that sends or serves requests waited for a processor"
PHASES = {
    "queue_ms": "a member waited for the batch before",
    "log_sync_ms": "a member synced its log",
    "quorum_ms": "a member waited for a majority",
    "apply_wait_ms": "a member applied earlier entries",
    "apply_ms": "a member applied the entry",
    "answer_ms": "a member answered",
    "read_index_ms": "a member waited for a read index",
    "read_ms": "a member read its state",
}


class Bystander:
    """Sleeps, and syncs one block of a file beside those of the members, again and again; notes when either takes long.

    It sleeps on each core: the host of a virtual machine takes them away one by one."""

    NOTED_MS = 20

    def __init__(self, directory):
        self.seen, self.over = [], threading.Event()
        # The time of each sample, and for each thread the sum of its waits for a processor until then.
        self.sampled, self.waited = array.array("d"), []
        self.file = os.open(directory / "bystander", os.O_CREAT | os.O_WRONLY)
        self.threads = []
        self.begin(self.repeat, NO_DISK, self.sync, 0.02)
        for core in os.sched_getaffinity(0):
            self.begin(self.sleep_on, core)

    def begin(self, work, *arguments):
        self.threads.append(threading.Thread(target=work, args=arguments))
        self.threads[-1].start()

    def sleep_on(self, core):
        os.sched_setaffinity(0, {core})
        self.repeat(NO_PROCESSOR, lambda: time.sleep(0.01), 0)

    def look_at(self, loads, members):
        """Notes from now on when the kernel keeps a thread of these processes waiting, outside of the phases that members log."""
        threads = lambda pids: [thread for pid in pids for thread in pathlib.Path(f"/proc/{pid}/task").iterdir()]
        serving = [thread for thread in threads(members) if (thread / "comm").read_text().startswith("grpc")]
        self.begin(self.note_waits, [os.open(thread / "schedstat", os.O_RDONLY) for thread in threads(loads) + serving])

    def note_waits(self, files):
        self.waited = [array.array("d") for _ in files]
        while not self.over.wait(self.NOTED_MS / 1000):
            self.sampled.append(end := 1000 * time.time())
            for file, sums in zip(files, self.waited):
                try:
                    sums.append(int(os.pread(file, 100, 0).split()[1]) / 1e6)
                except ProcessLookupError:
                    sums.append(sums[-1] if sums else 0)
                # The kernel adds a wait when it is over.
                if len(sums) > 1 and (since := sums[-1] - sums[-2]) >= self.NOTED_MS:
                    self.seen.append((NOT_RUN, end - since, end))
        for file in files:
            os.close(file)

    def starved_a_thread(self, stall: Stall) -> bool:
        """Returns whether one thread's waits for a processor add up to 2/3 of the stall, however short each one is.

        A half would be too little, because a busy thread often waits that much during a stall with another cause."""
        first, last = (min(bisect.bisect(self.sampled, ms), len(self.sampled) - 1) for ms in (stall.begin, stall.end))
        return any(3 * (sums[last] - sums[first]) >= 2 * (stall.end - stall.begin) for sums in self.waited)

    def sync(self):
        os.pwrite(self.file, bytes(4096), 0)
        os.fdatasync(self.file)

    def repeat(self, cause, act, pause):
        while not self.over.wait(pause):
            begin = 1000 * time.time()
            act()
            if (end := 1000 * time.time()) - begin >= self.NOTED_MS:
                self.seen.append((cause, begin, end))

    def late_ms(self, bound_ms):
        """For how long in all the end of its sync was further away than this."""
        return sum(max(0, end - begin - bound_ms) for cause, begin, end in self.seen if cause == NO_DISK)

    def stop(self):
        self.over.set()
        for thread in self.threads:
            thread.join()
        os.close(self.file)


def stalls(operations):
    """Of (sent, answered). From when they were due, a load that is behind for minutes would be one stall, which anything explains."""
    found = []
    for sent, end in sorted(operations):
        last = found.pop() if found and sent <= found[-1].end else Stall(sent, end, 0, 0)
        found.append(Stall(last.begin, max(last.end, end), last.operations + 1, max(last.longest, end - sent)))
    return found


def logged(text):
    """(longest phase, begin, end) of the requests that members called slow."""
    for line in (json.loads(line) for line in text.splitlines() if '"request took long"' in line):
        end = 1000 * datetime.datetime.fromisoformat(line["ts"].replace("Z", "+00:00")).timestamp()
        # The wait for a majority begins with the member's own sync.
        if "queue_ms" in line:
            line["quorum_ms"] -= line["log_sync_ms"]
        if phases := [phase for phase in PHASES if phase in line]:
            yield PHASES[max(phases, key=line.get)], end - line["took_ms"], end


def cause(stall, *witnesses):
    """Of the first witness who can account for half of the longest wait, what accounts for most."""
    for seen in witnesses:
        covered = collections.defaultdict(set)
        for name, begin, end in seen:
            if begin < stall.end and stall.begin < end:
                covered[name].update(range(int(max(begin, stall.begin)), int(min(end, stall.end))))
        if 2 * len(set().union(*covered.values())) >= stall.longest:
            return max(covered, key=lambda name: len(covered[name]))
    return None


def explain(slow, bystander, logs):
    """A table of causes for what `dipperctl bench --slow` wrote, and whether every stall has one."""
    late = [(int(sent), int(end)) for sent, end in re.findall(r"slow: due \d+ sent (\d+) answered (\d+)", slow)]
    held_up = [(sent, end) for sent, end in late if end - sent > SLOW_MS]
    by_cause, members = collections.defaultdict(list), list(logged(logs))
    of = lambda *causes: [one for one in bystander.seen if one[0] in causes]
    # Who has no processor waits for the disk, too. On a busy machine some thread often waits for one, so that comes last.
    witnesses = of(NO_PROCESSOR), of(NO_PROCESSOR, NO_DISK), members, bystander.seen + members
    for stall in stalls(held_up):
        by_cause[cause(stall, *witnesses) or (NOT_RUN if bystander.starved_a_thread(stall) else None)].append(stall)
    text = [f"| while operations took more than {SLOW_MS} ms | stalls | operations | longest, ms |", "|---|---|---|---|"]
    for name, found in by_cause.items():
        text.append(f"| {name or 'NOT EXPLAINED'} | {len(found)} | {sum(one.operations for one in found):,} | "
                    f"{max(one.longest for one in found):,} |")
    text += ["", f"{len(late) - len(held_up):,} more were answered in time, but sent late: their clients still waited for others."]
    text += [f"not explained: {stall}" for stall in by_cause.get(None, ())]
    return "\n".join(text), None not in by_cause
