"""Follows docs/operate/deploy.md, and the replacements of membership.md."""

import json
import re
import shlex
import tomllib

from lib.common import REPOSITORY, NotYet, check, wait_until

from .cluster import SETTINGS, Cluster
from .hosts import Host
from .page import DEPLOY, MEMBERSHIP

VERSION = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())["workspace"]["package"]["version"]
PASSWORD = "secret"
# The checks of doctor that a busy machine fails.
LATENCY_CHECKS = {"disk", "network", "processor"}


def prepare_workstation(workstation: Host) -> None:
    """Installs the tarball, and creates the secret and the certificates of both clusters."""
    name = f"dipper-{VERSION}-linux-amd64"
    workstation.run(f"mkdir {name}; ln -s /test/programs/* /test/deploy {name}; tar czf {name}.tar.gz {name}; rm -r {name}")
    workstation.run("sudo sed -i /^dipper:/d /etc/passwd /etc/group")
    workstation.run(DEPLOY.block("Other packages"))
    workstation.run("cd; sudo systemctl start dipper; sudo systemctl stop dipper")
    workstation.run(DEPLOY.inline("openssl rand"))
    workstation.run(DEPLOY.blocks("Add TLS", 3)[0].replace("in 1 2 3;", "in 1 2 3 4 5 6;"))


def install(cluster: Cluster) -> None:
    """Installs and configures the members. The data directory is a mount point on all hosts but the last."""
    for host in cluster.hosts[:-1]:
        # systemd would give the directory to the service's user.
        host.run("sudo adduser --system --group --no-create-home dipper")
        host.run(f"sudo mount --mkdir {host.new_disk()} /var/lib/dipper; sudo chown dipper: /var/lib/dipper")
    cluster.on_all(f"touch dipper_{VERSION}_amd64.deb\n{DEPLOY.block('Install')}")
    for host in cluster.hosts:
        for name in ["join-secret", "ca.crt", "peer-ca.crt", *(p.name for p in cluster.workstation.home.glob(f"{host.name}*"))]:
            cluster.workstation.send(name, [host])
        host.run(DEPLOY.blocks("Configure", 2)[1])
        host.run(DEPLOY.blocks("Add TLS", 3)[1].replace("m1", host.name))
        host.path(SETTINGS).write_text(settings(cluster, host))


def settings(cluster: Cluster, host: Host) -> str:
    """Returns the first host's settings, with the changes that the page describes."""
    lines = []
    for line in (DEPLOY.blocks("Configure", 2)[0] + DEPLOY.blocks("Add TLS", 3)[2]).splitlines(keepends=True):
        named = cluster.hosts if line.startswith("ETCD_INITIAL_CLUSTER=") else [host]
        for number, other in enumerate(named, 1):
            line = line.replace(f"m{number}", other.name).replace(f"10.0.0.{number}", other.address)
        lines.append(line if "METRICS" in line else line.replace("http://", "https://"))
    return "".join(lines)


def check_settings(host: Host) -> None:
    output = host.run(DEPLOY.blocks("Start", 3)[0])
    check(f"member {host.name}" in output, f"--check did not read the settings of {host.name}:\n{output}")


def start(cluster: Cluster) -> None:
    """Starts the cluster, and enables authentication for all later steps."""
    for host in cluster.hosts:
        host.append(SETTINGS, "ETCD_AUDIT_LOG=stdout\n")
        check_settings(host)
        host.run(DEPLOY.blocks("Start", 3)[1])
    cluster.await_healthy()
    inspect(cluster.workstation)
    cluster.workstation.run(f"dipperctl user add root:{PASSWORD}; dipperctl auth enable")
    inspect(cluster.workstation)

    def audit_lines() -> list[str]:
        logs = "".join(host.path("/var/log/dipper.log").read_text() for host in cluster.hosts)
        return re.findall(r'^\{.*"UserAdd".*\}$', logs, re.MULTILINE)

    line = wait_until("the audit log", audit_lines)[0]
    check(json.loads(line).get("user") == "root", f"the audit log does not name the certificate's user: {line}")


def inspect(workstation: Host) -> None:
    for command in DEPLOY.blocks("Start", 3)[2].splitlines():
        try:
            workstation.run(command)
        except NotYet as error:
            problems = set(re.findall(r"^(\w+) +BAD ", str(error), re.MULTILINE))
            check(problems and problems <= LATENCY_CHECKS, str(error))


def replace_disk(cluster: Cluster) -> None:
    host = cluster.hosts[0]
    cluster.put("kept")
    old_id = cluster.member_id(host.name)
    host.run(MEMBERSHIP.blocks("Replace a member", 2)[0].replace("/dev/NEW", host.new_disk()))
    cluster.await_replaced(old_id)
    Cluster(cluster.workstation, [host]).check_value("kept")


def replace_manually(cluster: Cluster, spare: Host) -> None:
    """Replaces m2 of a cluster with manual membership."""
    cluster.put("replaced")
    old_id = cluster.member_id("m2")
    cluster.workstation.run(f"{MEMBERSHIP.blocks('Replace a member', 2)[1]} >replace.log 2>&1 &")
    log = cluster.workstation.home / "replace.log"
    wait_until("the new member's flags", lambda: log.exists() and "--initial-cluster-state" in log.read_text())
    wipe(spare)
    use_manual_membership(spare)
    for flag, value in re.findall(r"--([a-z-]+)[= ](\S+)", log.read_text()):
        spare.append(SETTINGS, f"ETCD_{flag.upper().replace('-', '_')}={shlex.split(value)[0]}\n")
    spare.run("sudo systemctl start dipper")
    cluster.workstation.run("wait $!")
    cluster.hosts[1] = spare
    cluster.await_replaced(old_id)
    Cluster(cluster.workstation, [spare]).check_value("replaced")


def use_manual_membership(host: Host) -> None:
    host.run(f"sudo sed -i '/JOIN_SECRET/d; s/STATE=auto/STATE=new/' {SETTINGS}")


def wipe(host: Host) -> None:
    """Kills the member, deletes its data, and turns its backups off."""
    host.run("sudo systemctl kill dipper; sudo find /var/lib/dipper -mindepth 1 ! -name lost+found -delete")
    host.run(f"sudo sed -i /BACKUP/d {SETTINGS}")
