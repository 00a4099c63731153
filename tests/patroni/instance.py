"""One PostgreSQL and the Patroni that manages it, in a directory of their own."""

import json, os, pathlib, pwd, shutil, signal, subprocess, sys, urllib.request
from collections.abc import Sequence
from typing import Any

import psutil

from processes import end_processes_in

# The shortest TTL that Patroni allows, and loop_wait + 2 * retry_timeout may not exceed it.
TTL_S = 20
TIMES = {"ttl": TTL_S, "loop_wait": 2, "retry_timeout": 9}
SWITCHOVER_SECONDS_MAX = 60
# PostgreSQL refuses to run as root.
USER = "postgres"


class Instance:
    def __init__(self, name: str, directory: pathlib.Path, port: int, rest_port: int, store: Sequence[str]) -> None:
        self.name, self.directory = name, directory
        self.rest = f"http://127.0.0.1:{rest_port}"
        self.address = f"host=127.0.0.1 port={port} user=postgres dbname=postgres connect_timeout=2"
        directory.mkdir()
        configuration = patroni_configuration(name, directory, port, rest_port, store)
        (directory / "patroni.json").write_text(json.dumps(configuration))
        if os.getuid() == 0:
            shutil.chown(directory, USER, pwd.getpwnam(USER).pw_gid)

    def start(self) -> None:
        command = [*unprivileged(), sys.executable, "-B", "-m", "patroni", str(self.directory / "patroni.json")]
        with open(self.directory.with_suffix(".log"), "ab") as log:
            # In a session of its own: Ctrl-C ends this test, and the test ends Patroni.
            self.patroni = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log, start_new_session=True)

    def kill(self) -> None:
        """PostgreSQL and Patroni, as if the machine had failed."""
        end_processes_in(self.directory, signal.SIGKILL)

    def remote_ports(self) -> set[int]:
        """Where Patroni has connections to."""
        connections = psutil.Process(self.patroni.pid).net_connections("tcp")
        return {one.raddr.port for one in connections if one.status == psutil.CONN_ESTABLISHED}

    def switch_over(self) -> None:
        """To another instance, from this one; returns when Patroni says that it is done."""
        request = urllib.request.Request(f"{self.rest}/switchover", json.dumps({"leader": self.name}).encode())
        urllib.request.urlopen(request, timeout=SWITCHOVER_SECONDS_MAX).close()


def patroni_configuration(name: str, directory: pathlib.Path, port: int, rest_port: int,
                          store: Sequence[str]) -> dict[str, Any]:
    postgres, rest = f"127.0.0.1:{port}", f"127.0.0.1:{rest_port}"
    return {
        "scope": "judged", "name": name,
        "etcd3": {"hosts": [url.removeprefix("http://") for url in store]},
        "restapi": {"listen": rest, "connect_address": rest},
        # Strict: without a synchronous standby no write is acknowledged, instead of one that only the primary has.
        "bootstrap": {"dcs": {**TIMES, "synchronous_mode": True, "synchronous_mode_strict": True,
                              "postgresql": {"use_pg_rewind": True}}},
        "postgresql": {
            "listen": postgres, "connect_address": postgres, "data_dir": str(directory / "data"),
            "bin_dir": str(programs()), "pgpass": str(directory / "pgpass"),
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
            "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
            # A replica that is promoted while it looks for its primary finishes this interval first: 5 s by default.
            "parameters": {"wal_retrieve_retry_interval": "500ms", "unix_socket_directories": "",
                           # Without the writes that replicas refuse all the time.
                           "shared_buffers": "32MB", "log_min_messages": "log"},
        },
    }


def programs() -> pathlib.Path:
    """PostgreSQL's own directory; Debian does not have its server on the path."""
    installed = map(str, pathlib.Path("/usr/lib/postgresql").glob("*/bin"))
    postgres = shutil.which("postgres", path=os.pathsep.join([os.environ["PATH"], *installed]))
    if not postgres:
        raise SystemExit("missing: PostgreSQL's server; scripts/setup patroni installs it")
    return pathlib.Path(postgres).resolve().parent


def unprivileged() -> list[str]:
    """What makes a command run as somebody else than root.

    Reading stays allowed everywhere: Python and Patroni may be below /root.
    """
    if os.getuid() != 0:
        return []
    return ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--init-groups",
            "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
