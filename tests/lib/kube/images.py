"""Builds the pause image and Dipper's image, and imports them into containerd. Nothing is pulled."""

import hashlib
import io
import json
import re
import tarfile
from pathlib import Path

from lib.common import CHART, REPOSITORY, Json, run

PAUSE = "localhost/pause:1"
VERSION = re.findall(r"^appVersion: (\S+)$", (CHART / "Chart.yaml").read_text(), re.MULTILINE)[0]
# The chart's default image, and a second tag of it to upgrade to.
DIPPER = f"localhost/dipper:{VERSION}"
NEXT_TAG = f"{VERSION}-next"
DROP_IN = f"localhost/dipper-etcd:{VERSION}"


def ctr(*arguments: str | Path) -> str:
    return run("ctr", "--namespace", "k8s.io", *arguments)


def load(work: Path, dipper: Path, dipperctl: Path) -> None:
    ctr("images", "import", build_dipper(work, dipper, dipperctl)[0])
    ctr("images", "tag", DIPPER, f"localhost/dipper:{NEXT_TAG}")
    ctr("images", "import", build_pause(work, PAUSE))


def build_dipper(work: Path, dipper: Path, dipperctl: Path) -> tuple[Path, Path]:
    """Returns the archives of the images `DIPPER` and `DROP_IN`."""
    parts = work / "image"
    parts.mkdir()
    run("strip", "-o", parts / "dipper", dipper)
    run("strip", "-o", parts / "dipperctl", dipperctl)
    (parts / "LICENSES-OF-CRATES").write_text("This image is only for tests.\n")
    archives = work / "dipper.tar", work / "dipper-etcd.tar"
    run("env", "SOURCE_DATE_EPOCH=0", REPOSITORY / "deploy/packaging/oci-image", parts, VERSION, architecture(), *archives)
    return archives


def build_pause(work: Path, name: str) -> Path:
    run("gcc", "-std=c23", "-static", "-Os", "-o", work / "pause", Path(__file__).with_name("pause.c"))
    return build_static(work, name, work / "pause", {"Entrypoint": ["/bin/pause"], "User": "65535:65535"})


def build_static(work: Path, name: str, program: Path, process: Json) -> Path:
    """Returns the archive of an image with one statically linked program in /bin, in the format of `docker save`."""
    # Go's position-independent programs need the dynamic loader, although they load no library.
    loaders = re.findall(r"interpreter: /(.+)\]", run("readelf", "--program-headers", program))
    files = {loader: Path("/", loader).read_bytes() for loader in loaders}
    layer = tar({f"bin/{program.name}": program.read_bytes(), **files})
    config = {
        "architecture": architecture(),
        "os": "linux",
        "config": {"Env": ["PATH=/bin"], **process},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
    documents = {"config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    archive = work / f"{program.name}.tar"
    archive.write_bytes(tar({"layer.tar": layer, **documents}))
    return archive


def architecture() -> str:
    return run("dpkg", "--print-architecture").strip()


def tar(files: dict[str, bytes]) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            archive.addfile(entry, io.BytesIO(content))
    return packed.getvalue()
