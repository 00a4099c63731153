"""A clean Debian 12 without a compiler, and the terminals of its unprivileged user."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

from lib.common import REPOSITORY, check, run

# The image's user, so that the operator may read the members' archive and kill them.
USER_ID = 65532
HOME = "/srv/operator"
PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
COMPILERS = ["cc", "gcc", "clang", "rustc", "cargo", "make"]
# A busy machine must cause neither an election nor a timeout.
TIMEOUTS = ["ETCD_ELECTION_TIMEOUT=5000", "ETCDCTL_COMMAND_TIMEOUT=60s"]


def clean_debian() -> str:
    # The tutorial calls pgrep, and local-cluster calls Python.
    return run(REPOSITORY / "tests/packages/clean-debian", "procps", "python3", timeout=1800).strip()


class System:
    def __init__(self, directory: Path) -> None:
        self.directory, self.root = directory, directory / "root"
        # In memory, because dpkg syncs each file.
        run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", directory)
        for name in ("root", "upper", "scratch"):
            (directory / name).mkdir()
        layers = f"lowerdir={clean_debian()},upperdir={directory}/upper,workdir={directory}/scratch"
        run("mount", "-t", "overlay", "overlay", "-o", layers, self.root)
        mount_kernel_files(self.root)
        shutil.copy("/etc/resolv.conf", self.path("/etc/resolv.conf"))
        self.home = self.path(HOME)
        self.home.mkdir()
        os.chown(self.home, USER_ID, USER_ID)
        self.as_root(f"useradd --uid {USER_ID} --gid users --home-dir {HOME} reader")

    def path(self, path: str) -> Path:
        return self.root / path.lstrip("/")

    def as_root(self, script: str) -> str:
        # apt closes every possible file descriptor, which takes minutes without a limit.
        return run("chroot", self.root, "env", "-i", f"PATH={PATH}", "bash", "-ec", f"ulimit -Sn 1024; cd {HOME}; {script}")

    def check_no_compiler(self) -> None:
        found = self.as_root(f"type -P {' '.join(COMPILERS)} || true")
        check(not found, f"the test system has a compiler: {found}")

    def shell(self) -> list[str]:
        """Returns the command line of the user's shell. Its one capability lets it run a program of an unpacked image."""
        user = [f"--reuid={USER_ID}", f"--regid={USER_ID}", "--clear-groups", "--inh-caps=+sys_chroot", "--ambient-caps=+sys_chroot"]
        # A test that starts in the background ignores SIGINT.
        env = ["env", "--default-signal=INT", "-i", f"PATH={PATH}", f"HOME={HOME}", *TIMEOUTS]
        return ["unshare", f"--root={self.root}", f"--wd={HOME}", "setpriv", *user, *env, "bash", "-ea", "-o", "pipefail"]

    def run(self, command: str) -> str:
        """Returns the output and the errors of a command. Later commands see the variables that it sets."""
        # The pattern leaves out bash's read-only variables.
        return run(*self.shell(), stdin=f"{script(command)}\nexport -p | grep '^declare -x ' >~/.variables", timeout=300)


class Terminal:
    """A command that runs until Ctrl-C."""

    def __init__(self, system: System, name: str, command: str) -> None:
        self.screen = system.directory / f"{name}.log"
        with self.screen.open("w") as screen:
            self.process = subprocess.Popen(system.shell(), stdin=subprocess.PIPE, stdout=screen, text=True, process_group=0)
        assert self.process.stdin
        with self.process.stdin as keyboard:
            keyboard.write(script(command))

    def output(self) -> str:
        check(self.process.poll() is None, f"the {self.screen.stem} has exited:\n{self.screen.read_text()}")
        return self.screen.read_text()

    def interrupt(self) -> None:
        os.killpg(self.process.pid, signal.SIGINT)
        self.process.wait(60)


def script(command: str) -> str:
    return f"[ ! -e ~/.variables ] || . ~/.variables\n{{ {command}\n}} </dev/null 2>&1"


def mount_kernel_files(root: Path) -> None:
    run("mount", "--mkdir", "-t", "proc", "proc", root / "proc")
    run("mount", "--mkdir", "-t", "tmpfs", "-o", "mode=755", "tmpfs", root / "dev")
    (root / "dev/fd").symlink_to("/proc/self/fd")
    for device in ("null", "urandom"):
        (root / "dev" / device).touch()
        run("mount", "--bind", f"/dev/{device}", root / "dev" / device)
