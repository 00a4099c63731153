"""The processes of one directory: whatever has it, or a directory below it, as its working directory.

Patroni starts PostgreSQL as a daemon, which is nobody's child, so no list of children is complete.
"""

import contextlib, pathlib, signal, time

import psutil

# For processes to end after a signal.
END_SECONDS_MAX = 10


def processes_in(directory: pathlib.Path) -> list[psutil.Process]:
    found = []
    for process in psutil.process_iter():
        # Others end meanwhile, or belong to somebody else.
        with contextlib.suppress(psutil.Error):
            if pathlib.Path(process.cwd()).is_relative_to(directory):
                found.append(process)
    return found


def end_processes_in(directory: pathlib.Path, *signals: signal.Signals) -> None:
    """Sends all the first signal, and the next one if some are still there after 10 s."""
    for number in signals:
        deadline = time.monotonic() + END_SECONDS_MAX
        # Again and again, because they may have started others in the meantime.
        while (processes := processes_in(directory)) and time.monotonic() < deadline:
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(number)
            psutil.wait_procs(processes, timeout=1)
    if left := processes_in(directory):
        raise SystemExit(f"processes do not end: {left}")
