"""kube-bench's checks of the static pod, and the console in a browser."""

import json
import shlex
import shutil
import ssl
import stat

from lib.common import check, require, wait_for

from . import manual
from .cluster import Cluster
from .host import HOME, PKI, Host

PASSWORD = "for-the-file"


def test_kube_bench(cluster: Cluster) -> None:
    """Repeats the etcd checks of the CIS Kubernetes Benchmark, and checks that the member enforces the flags."""
    for host in cluster.hosts:
        program, *arguments = host.run("ps", "-ww", "-C", "etcd", "-o", "cmd", "--no-headers").split()
        check(program == "etcd", f"ps shows {program} on {host.name}")
        flags = dict(argument.split("=", 1) for argument in arguments)
        for side in ("--", "--peer-"):
            for name in ("cert-file", "key-file", "trusted-ca-file"):
                check(side + name in flags, f"{side}{name} is missing on {host.name}")
            check(flags.get(f"{side}client-cert-auth") == "true", f"{side}client-cert-auth is off on {host.name}")
            check(f"{side}auto-tls" not in flags, f"{side}auto-tls is set on {host.name}")
        for path, allowed in ((flags["--data-dir"], 0o700), ("/etc/kubernetes/manifests/etcd.yaml", 0o600)):
            mode = stat.S_IMODE(host.path(path).stat().st_mode)
            check(mode == allowed, f"{path} has mode {mode:o} on {host.name}")

        anonymous = ssl.create_default_context(cafile=host.path(f"{PKI}/etcd/ca.crt"))
        # This certificate is from Kubernetes' CA.
        foreign = host.tls("etcd/ca", "apiserver-kubelet-client")
        for tls in (anonymous, foreign):
            for port in (2379, 2380):
                check_rejects(host, port, tls)


def check_rejects(host: Host, port: int, tls: ssl.SSLContext) -> None:
    """Checks that the member sends a TLS alert. In TLS 1.3, it follows the client's side of the handshake."""
    try:
        with host.connect(port, tls) as stream:
            outcome = repr(stream.recv(1))
    except OSError as error:
        outcome = repr(error)
    check("_ALERT_" in outcome, f"port {port} on {host.name} did not reject an untrusted client: {outcome}")


def test_console(cluster: Cluster) -> None:
    """Opens the manual's URLs in Chromium, first without the certificate. A tunnel would end at the second URL."""
    host = cluster.hosts[0]
    host.shell(manual.blocks("Open the console", 1)[0], stdin=f"{PASSWORD}\n{PASSWORD}\n")
    browser = shutil.which("google-chrome") or "chromium"
    # The policy replaces the dialog in which the user chooses a certificate.
    for directory in ("/etc/chromium", "/etc/opt/chrome"):
        policies = host.path(f"{directory}/policies/managed")
        policies.mkdir(parents=True, exist_ok=True)
        choice = json.dumps({"pattern": "*", "filter": {}})
        (policies / "console.json").write_text(json.dumps({"AutoSelectCertificateForUrls": [choice]}))
    store = f"sql:{HOME}/.pki/nssdb"
    host.shell(f"mkdir -p .pki/nssdb; certutil -d {store} -N --empty-password")
    host.run("certutil", "-d", store, "-A", "-n", "etcd", "-t", "C,,", "-i", f"{PKI}/etcd/ca.crt")
    urls = [f"https://{address}:2379/console/" for address in (host.address, "127.0.0.1")]
    check_rejects_browser(host, browser, urls[0])
    host.run("pk12util", "-d", store, "-i", "ann.p12", "-W", PASSWORD)
    for url in urls:
        check(url in manual.PAGE.read_text(), f"the manual does not name {url}")
        page = render(host, browser, url)
        for text in ("3 members · ", *(each.name for each in cluster.hosts)):
            check(text in page, f"{url} does not show {text!r}:\n{page[-2000:]}")


def check_rejects_browser(host: Host, browser: str, url: str) -> None:
    """Takes the reason from the member's log, because Chromium reports either the TLS alert or the closed socket."""

    def rejections() -> int:
        logs = host.path("/var/log/pods").glob("kube-system_etcd-*/etcd/*.log")
        return sum(path.read_text().count("peer sent no certificates") for path in logs)

    before = rejections()
    page = render(host, browser, url)
    check("Page load failed" in page, f"the browser was not refused without a certificate:\n{page[-2000:]}")
    wait_for("the member to reject the browser", lambda: require(rejections() > before, "it logged no rejection"), 60)


def render(host: Host, browser: str, url: str) -> str:
    options = ["--headless", "--no-sandbox", "--disable-gpu", "--disable-background-networking", "--dump-dom"]
    return host.shell(shlex.join(["timeout", "300", browser, *options, "--virtual-time-budget=5000", url]))
