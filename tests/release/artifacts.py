"""The files of a release, and a registry on loopback for its images and its chart."""

import hashlib
import json
import re
from pathlib import Path

from lib.common import REPOSITORY, check, check_alive, require, run, spawn, wait_for
from lib.kube.images import VERSION, architecture


class Artifacts:
    def __init__(self, work: Path, directory: Path) -> None:
        self.work, self.directory = work, directory
        self.architecture = architecture()
        self.tarball = directory / f"dipper-{VERSION}-linux-{self.architecture}.tar.gz"
        run("tar", "-xf", self.tarball, "-C", work)
        self.unpacked = work / self.tarball.name.removesuffix(".tar.gz")
        self.registry = f"{start_registry(work)}/owner"
        self.image = f"{self.registry}/dipper:{VERSION}"

    def push(self) -> None:
        """Pushes the release, and checks that the registry serves the digests that would be attested."""
        sums = (self.directory / "SHA256SUMS").read_text().split()[1::2]
        check({*sums, "SHA256SUMS"} == {file.name for file in self.directory.iterdir()}, f"SHA256SUMS lists only {sums}")
        built = {archive.name.removesuffix(".oci.tar").rpartition("-")[2] for archive in self.directory.glob("*.oci.tar")}
        pushed = run(REPOSITORY / "deploy/packaging/push", self.directory, self.registry)
        digests = {name: digest for digest, name in map(str.split, pushed.splitlines())}
        for name in ("dipper", "dipper-etcd", "charts/dipper"):
            reference = f"docker://{self.registry}/{name}:{VERSION}"
            manifest = run("skopeo", "inspect", "--tls-verify=false", "--raw", reference)
            digest = hashlib.sha256(manifest.encode()).hexdigest()
            check(digest == digests[f"{self.registry}/{name}"], f"{name} has the digest {digest}, but push printed {pushed}")
            for wanted in built if name != "charts/dipper" else ():
                config = run("skopeo", f"--override-arch={wanted}", "inspect", "--tls-verify=false", "--config", reference)
                check(json.loads(config)["architecture"] == wanted, f"{name} for {wanted} is {config}")


def start_registry(work: Path) -> str:
    """Returns the address of a new registry, which ends with the sandbox."""
    config, output = work / "registry.json", work / "logs/registry.log"
    storage = {"filesystem": {"rootdirectory": str(work / "registry")}}
    config.write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": "127.0.0.1:0"}}))
    output.parent.mkdir(exist_ok=True)
    program = Path(run(REPOSITORY / "scripts/tool", "docker-registry").strip(), "docker-registry")
    process = spawn(output, program, "serve", config)

    def address() -> str:
        check_alive(process, output)
        found: list[str] = re.findall(r"listening on (127\.0\.0\.1:\d+)", output.read_text())
        require(found, "it does not listen")
        return found[0]

    return wait_for("the registry", address, timeout=60)
