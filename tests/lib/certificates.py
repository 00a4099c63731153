"""Issues certificates with OpenSSL, which shares no code with Dipper."""

from pathlib import Path

from .common import run


def issue(directory: Path, name: str, *extensions: str, subject: str = "", ca: str = "ca") -> None:
    """Writes NAME.crt and NAME.key, signed by `ca` in the same directory. A CA signs its own certificate."""
    options = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", f"/CN={subject or name}"]
    if name != ca:
        options += ["-CA", f"{ca}.crt", "-CAkey", f"{ca}.key", "-addext", "basicConstraints=critical,CA:FALSE"]
    for extension in extensions:
        options += ["-addext", extension]
    run("openssl", "req", "-x509", *options, "-keyout", f"{name}.key", "-out", f"{name}.crt", cwd=directory)
