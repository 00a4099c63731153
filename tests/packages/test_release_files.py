"""Checks the checksums and the SBOM against the packages: test_release_files.py DIRECTORY. Needs no root.

Run it with the Python of `scripts/tool cyclonedx`, on the system that built the packages.
"""

import hashlib
import json
import pathlib
import re
import subprocess
import sys
import tarfile
from typing import Any

from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

ROOT = pathlib.Path(__file__).resolve().parents[2]
# For each C library, a text that it leaves in a stripped binary.
C_LIBRARIES = {"rocksdb": b"rocksdb.block.cache.miss", "aws-lc": b"aws-lc/crypto/", "mimalloc": b"mimalloc: "}


def main(directory):
    directory = pathlib.Path(directory)
    check_checksums(directory)
    check_chaos_scripts(directory)
    text = only(directory, "*.cdx.json").read_text()
    sbom = json.loads(text)
    assert JsonStrictValidator(SchemaVersion.from_version(sbom["specVersion"])).validate_str(text) is None
    check_no_local_names(text)
    check_graph(sbom)
    check_scanner_fields(sbom)
    with tarfile.open(only(directory, "*.tar.gz")) as tar:
        wanted = {"dipper", "dipperctl", "LICENSES-OF-CRATES"}
        files = {name: tar.extractfile(entry).read() for entry in tar if (name := entry.name.partition("/")[2]) in wanted}
    licences = files.pop("LICENSES-OF-CRATES").decode()
    check_binaries(sbom, files)
    check_console(sbom)
    check_licences(sbom, licences)
    check_image(sbom, only(directory, "dipper-[0-9]*.oci.tar"))


def check_checksums(directory):
    sums = only(directory, "*.sha256")
    subprocess.run(["sha256sum", "--check", "--strict", "--quiet", sums.name], cwd=directory, check=True)
    listed = {line.split()[1] for line in sums.read_text().splitlines()}
    assert listed == {path.name for path in directory.iterdir()} - {sums.name}, listed


def check_chaos_scripts(directory: pathlib.Path) -> None:
    scripts = {path.name for path in (ROOT / "jepsen/scripts").iterdir()}
    for command, pattern in (["tar", "-tvf"], "*.tar.gz"), (["dpkg-deb", "--contents"], "dipper_*.deb"):
        listing = subprocess.check_output([*command, *directory.glob(pattern)], text=True)
        assert set(re.findall(r"^-rwxr-xr-x .*/chaos/(.+)$", listing, re.MULTILINE)) == scripts, pattern


def check_no_local_names(text):
    assert not re.findall(r'"/[^"]*|file:|repository_url|download_url', text)
    hosts = set(re.findall(r"://([^/\"]+)", text))
    # The schema, and the pages of the library that wrote the file.
    assert hosts <= {"cyclonedx.org", "github.com", "pypi.org", "cyclonedx-python-library.readthedocs.io"}, hosts


def check_graph(sbom):
    edges = {entry["ref"]: entry.get("dependsOn", []) for entry in sbom["dependencies"]}
    release = sbom["metadata"]["component"]["bom-ref"]
    reached, pending = set(), [release]
    while pending:
        reached.add(ref := pending.pop())
        pending += set(edges[ref]) - reached
    assert reached - {release} == {component["bom-ref"] for component in sbom["components"]}


def check_scanner_fields(sbom: dict[str, Any]) -> None:
    assert sbom["metadata"]["supplier"]["name"] and sbom["metadata"]["authors"]
    (system,) = (one for one in sbom["components"] if one["type"] == "operating-system")
    (owned,) = (entry["dependsOn"] for entry in sbom["dependencies"] if entry["ref"] == system["bom-ref"])
    packages = [one for one in sbom["components"] if one.get("purl", "").startswith("pkg:deb/")]
    assert set(owned) == {one["bom-ref"] for one in packages}
    assert all(one["properties"][0]["name"] == "aquasecurity:trivy:SrcName" for one in packages)
    identified = {one["name"] for one in sbom["components"] if "cpe" in one}
    assert identified == {"aws-lc", "libstdcxx", "lz4", "mimalloc", "rocksdb", "rust", "xxhash"}, identified


def check_binaries(sbom, programs):
    crates, native = versions(sbom, "cargo"), versions(sbom, "github")
    for name, program in programs.items():
        (listed,) = (component for component in sbom["components"] if component["bom-ref"] == name)
        assert listed["hashes"] == [{"alg": "SHA-256", "content": hashlib.sha256(program).hexdigest()}], name
        # Panic messages name the source files of most crates.
        linked = {crate.decode() for crate in re.findall(rb"/registry/src/[^/]+/([\w.+-]+)/", program)}
        assert len(linked) > 50, linked
        assert not (missing := linked - {f"{name}-{version}" for name, version in crates}), missing
    for library, marker in C_LIBRARIES.items():
        assert marker in programs["dipper"] and library in dict(native), library
    # These crates have the upstream version in their own.
    assert dict(crates)["librocksdb-sys"].endswith(f"+{dict(native)['rocksdb']}")
    assert dict(crates)["lz4-sys"].endswith(f"+lz4-{dict(native)['lz4']}")
    # Crates of tests, of the build and of other systems.
    assert not (unshipped := {"proptest", "cc", "syn", "windows-sys"} & set(dict(crates))), unshipped


def check_console(sbom):
    vendor = json.loads((ROOT / "raft-node/console/vendor/package-lock.json").read_text())["packages"]
    locked = {(path.removeprefix("node_modules/"), package["version"]) for path, package in vendor.items() if path}
    # Some locked packages are never imported, and esbuild only builds the bundle.
    direct = {package for package in vendor[""]["dependencies"].items() if package[0] != "esbuild"}
    assert direct < versions(sbom, "npm") < locked and "esbuild" not in dict(versions(sbom, "npm"))


def check_licences(sbom, licences):
    for name, version in versions(sbom, "cargo") | versions(sbom, "npm"):
        assert f"\n{name} {version} (" in licences, f"the licence file lacks {name} {version}"
    assert "The LevelDB Authors" in licences, "RocksDB contains LevelDB's code"
    assert "kubernetes-protobuf-fields" in dict(versions(sbom, "generic"))
    assert "Derived from k8s.io/api" in licences and "Copyright The Kubernetes Authors" in licences


def check_image(sbom, image):
    packages = [name for name, _ in versions(sbom, "deb")]
    owned = subprocess.run(["dpkg-query", "--listfiles", *packages], check=True, capture_output=True, text=True).stdout
    with tarfile.open(image) as tar:
        layer = tar.extractfile(max(tar, key=lambda entry: entry.size))
        with tarfile.open(fileobj=layer) as files:
            libraries = [pathlib.PurePath(name).name for name in files.getnames() if ".so" in name]
    assert libraries
    for library in libraries:
        assert f"/{library}\n" in owned, f"the SBOM lacks the package of {library}"


def versions(sbom, kind):
    """Returns the name and the version of each component with that type of package URL."""
    found = (component for component in sbom["components"] if component.get("purl", "").startswith(f"pkg:{kind}/"))
    return {("/".join(filter(None, [one.get("group"), one["name"]])), one["version"]) for one in found}


def only(directory, pattern):
    (path,) = directory.glob(pattern)
    return path


if __name__ == "__main__":
    main(*sys.argv[1:])
