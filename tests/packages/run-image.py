"""Runs what an image has, and what the pod of Kubernetes makes of it: run-image.py ROOTFS CONFIG POD VERSION."""

import json, os, pathlib, subprocess, sys, time, urllib.error, urllib.request

import yaml

from lib.certificates import issue

START_MAX_S = 60


def main(rootfs, config, pod, version):
    rootfs, config = pathlib.Path(rootfs), json.loads(pathlib.Path(config).read_text())["config"]
    user, directory = int(config["User"].split(":")[0]), config["WorkingDir"]
    assert user != 0 and directory in config["Volumes"], config
    run_in(rootfs, config["Entrypoint"], user, directory, "http://127.0.0.1:2379/readyz", [])
    print(f"ok: the image, as user {user}")

    pod = yaml.safe_load(pathlib.Path(pod).read_text())["spec"]
    container = pod["containers"][0]
    assert container["image"] == f"localhost/dipper:{version}", f"the pod wants {container['image']}, this is {version}"
    certificates = rootfs / "etc/kubernetes/pki/etcd"
    certify(certificates)
    # The other members are missing: a cluster of this one answers in their place.
    command = [only_first(argument) for argument in container["command"]]
    command[0] = f"/usr/bin/{command[0]}"
    probes = [container[name]["httpGet"] for name in ("startupProbe", "livenessProbe", "readinessProbe")]
    urls = [f"http://{probe['host']}:{probe['port']}{probe['path']}" for probe in probes]
    subprocess.run(["ip", "address", "add", "10.0.0.1/32", "dev", "lo"], check=True)
    run_in(rootfs, command, pod["securityContext"]["runAsUser"], "/", urls[2], urls)
    print("ok: the pod's command and probes")


def only_first(argument):
    return argument.split(",")[0] if argument.startswith("--initial-cluster=") else argument


def run_in(rootfs, command, user, directory, ready, urls):
    """Starts the command there, waits until it is ready, and wants an answer from each URL."""

    def enter():
        os.chroot(rootfs)
        os.chdir(directory)
        os.setgroups([])
        os.setgid(user)
        os.setuid(user)

    log = rootfs.parent / "log"
    process = subprocess.Popen(command, preexec_fn=enter, env={"PATH": "/usr/bin"}, stderr=log.open("w"))
    try:
        end = time.monotonic() + START_MAX_S
        while not answers(ready):
            if process.poll() is not None or time.monotonic() > end:
                process.kill()
                raise SystemExit(f"{command} is not ready: {log.read_text()[-800:]}")
            time.sleep(0.1)
        missing = [url for url in urls if not answers(url)]
        assert not missing, missing
    finally:
        process.terminate()
        process.wait()
    assert process.returncode == 0, process.returncode


def answers(url):
    try:
        with urllib.request.urlopen(url, timeout=2) as answer:
            return answer.status == 200
    except (OSError, urllib.error.URLError):
        return False


def certify(directory):
    """An authority, and a certificate of it for clients and one for members, each good for both sides, as kubeadm's are."""
    directory.mkdir(parents=True)
    issue(directory, "ca", subject="etcd-ca")
    for name in ("server", "peer"):
        issue(directory, name, "subjectAltName=IP:10.0.0.1,IP:127.0.0.1", "extendedKeyUsage=serverAuth,clientAuth", subject="m1")


if __name__ == "__main__":
    main(*sys.argv[1:])
