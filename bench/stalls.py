"""A probe for stalls of the machine, independent of the members. Times are milliseconds since 1970."""

import os, threading, time

NO_PROCESSOR, NO_DISK = "a bystander got no processor either", "a bystander waited for the disk, too"


class Bystander:
    """Sleeps, and syncs one block of a file beside those of the members, again and again; notes when either takes long.

    It sleeps on each core: the host of a virtual machine takes them away one by one."""

    NOTED_MS = 20

    def __init__(self, directory):
        self.seen, self.over = [], threading.Event()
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
