"""Runs the image dipper-etcd with the command lines of the tools that start etcd: test_etcd_image.py ROOTFS CONFIG.

Needs root, and a network namespace of its own. The tools themselves do not run, and each cluster has one member.
"""

import contextlib
import importlib
import json
import os
import pathlib
import shutil
import subprocess
import sys
import time

run_image = importlib.import_module("run-image")

FIXTURES = pathlib.Path(__file__).resolve().parents[2] / "raft-node/tests/fixtures/etcd"
PKI = "/etc/kubernetes/pki/etcd"
TLS = [
    f"--cert-file={PKI}/server.crt", f"--key-file={PKI}/server.key", f"--trusted-ca-file={PKI}/ca.crt", "--client-cert-auth=true",
    f"--peer-cert-file={PKI}/peer.crt", f"--peer-key-file={PKI}/peer.key", f"--peer-trusted-ca-file={PKI}/ca.crt",
    "--peer-client-cert-auth=true",
]
TLS_CLIENT = [
    "etcdctl", "--endpoints=https://127.0.0.1:2379", f"--cacert={PKI}/ca.crt", f"--cert={PKI}/peer.crt", f"--key={PKI}/peer.key",
]


class Image:
    def __init__(self, rootfs, config):
        self.rootfs = pathlib.Path(rootfs)
        self.config = json.loads(pathlib.Path(config).read_text())["config"]

    def spawn(self, arguments, user=None, variables=None, **options):
        """Starts a process as `docker run IMAGE ARGUMENTS` would."""
        uid = int(self.config["User"].split(":")[0]) if user is None else user

        def enter():
            os.chroot(self.rootfs)
            os.chdir(self.config["WorkingDir"])
            os.setgroups([])
            os.setgid(uid)
            os.setuid(uid)

        command = self.config.get("Entrypoint", []) + (arguments or self.config["Cmd"])
        env = dict(pair.split("=", 1) for pair in self.config["Env"]) | (variables or {})
        return subprocess.Popen(command, preexec_fn=enter, env=env, text=True, **options)  # noqa: PLW1509 (no threads)

    def output(self, *arguments):
        process = self.spawn(list(arguments), stdout=subprocess.PIPE)
        text = process.communicate(timeout=60)[0]
        assert process.returncode == 0, arguments
        return text

    @contextlib.contextmanager
    def serving(self, who, arguments, client=("etcdctl",), **options):
        log = self.rootfs.parent / "log"
        with log.open("w") as file:
            process = self.spawn(arguments, stderr=file, **options)
        try:
            deadline = time.monotonic() + 60
            while "ready to serve client requests" not in log.read_text():
                assert process.poll() is None and time.monotonic() < deadline, f"{who}: {log.read_text()[-800:]}"
                time.sleep(0.1)
            assert self.output(*client, "put", "started-by", who) == "OK\n"
            yield
        finally:
            process.terminate()
            process.wait()
        assert process.returncode == 0, process.returncode
        print(f"ok: the image dipper-etcd, as {who} starts it")


def docker(image):
    assert image.output("etcd", "--version").startswith("etcd Version: 3.")
    with image.serving("docker run", []):
        image.output("etcdctl", "snapshot", "save", "/tmp/backup.db")
    assert json.loads(image.output("etcdutl", "snapshot", "status", "/tmp/backup.db", "-w", "json"))["totalKey"] == 1
    image.output("etcdutl", "snapshot", "restore", "/tmp/backup.db", "--data-dir=/var/lib/restored")
    with image.serving("a restore runbook", ["etcd", "--data-dir=/var/lib/restored"]):
        assert json.loads(image.output("etcdctl", "get", "started-by", "-w", "json"))["kvs"][0]["version"] == 2


def testcontainers(image):
    arguments = ["etcd", "--name=default", "--listen-client-urls=http://0.0.0.0:2379", "--advertise-client-urls=http://0.0.0.0:2379"]
    with image.serving("Testcontainers", arguments):
        assert (image.rootfs / "var/lib/etcd/default.etcd/FORMAT").exists()


def operator(image):
    arguments = [
        "/usr/local/bin/etcd", "--name=e-0", "--listen-peer-urls=http://0.0.0.0:2380", "--listen-client-urls=http://0.0.0.0:2379",
        "--initial-advertise-peer-urls=http://127.0.0.1:2380", "--advertise-client-urls=http://127.0.0.1:2379",
    ]
    variables = {
        "ETCD_INITIAL_CLUSTER_STATE": "new", "ETCD_INITIAL_CLUSTER": "e-0=http://127.0.0.1:2380", "ETCD_DATA_DIR": "/var/lib/etcd",
    }
    with image.serving("etcd-operator", arguments, variables=variables):
        assert ", started, e-0, " in image.output("etcdctl", "member", "list")


def kubeadm(image):
    run_image.certify(image.rootfs / PKI.lstrip("/"))
    arguments = [
        "etcd", "--name=m1", "--data-dir=/var/lib/etcd", "--listen-client-urls=https://127.0.0.1:2379",
        "--advertise-client-urls=https://127.0.0.1:2379", "--listen-peer-urls=https://127.0.0.1:2380",
        "--initial-advertise-peer-urls=https://127.0.0.1:2380", "--initial-cluster=m1=https://127.0.0.1:2380",
        "--listen-metrics-urls=http://127.0.0.1:2381", "--snapshot-count=10000", "--feature-gates=InitialCorruptCheck=true",
        "--watch-progress-notify-interval=5s", *TLS,
    ]
    with image.serving("kubeadm", arguments, TLS_CLIENT):
        for probe in ("livez", "readyz", "health?exclude=NOSPACE&serializable=true"):
            assert run_image.answers(f"http://127.0.0.1:2381/{probe}"), probe


def talos(image):
    """Talos restores with etcd's library, and then starts etcd without --initial-cluster. Uses the certificates of `kubeadm`."""
    user, data = 60, image.rootfs / "var/lib/etcd"
    for suffix, path in (("db", "member/snap/db"), ("wal", f"member/wal/{0:016x}-{0:016x}.wal")):
        (data / path).parent.mkdir(parents=True)
        shutil.copy(FIXTURES / f"restored-alone-3.7.{suffix}", data / path)
    subprocess.run(["chown", "-R", f"{user}:{user}", data, image.rootfs / PKI.lstrip("/")], check=True)
    arguments = [
        "/usr/local/bin/etcd", "--name=m0", "--data-dir=/var/lib/etcd", "--listen-client-urls=https://0.0.0.0:2379",
        "--advertise-client-urls=https://127.0.0.1:2379", "--listen-peer-urls=https://0.0.0.0:2380", *TLS,
    ]
    suites = ("AES_128_GCM_SHA256", "AES_256_GCM_SHA384", "CHACHA20_POLY1305")
    variables = {
        "ETCD_CIPHER_SUITES": ",".join(f"TLS_ECDHE_{key}_WITH_{suite}" for suite in suites for key in ("ECDSA", "RSA")),
        "ETCD_UNSUPPORTED_ARCH": "arm64",
    }
    with image.serving("Talos", arguments, TLS_CLIENT, user=user, variables=variables):
        assert image.output(*TLS_CLIENT, "get", "a") == "a\n3\n"


def main(rootfs, config):
    image = Image(rootfs, config)
    data = image.rootfs / "var/lib/etcd"
    for tool in (docker, testcontainers, operator, kubeadm, talos):
        tool(image)
        shutil.rmtree(data)
        data.mkdir(mode=0o700)


if __name__ == "__main__":
    main(*sys.argv[1:])
