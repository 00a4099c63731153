"""Issues certificates with OpenSSL, which shares no code with Dipper."""

from pathlib import Path

from .common import run

# The arguments of `openssl req -newkey`.
ECDSA = ("ec", "-pkeyopt", "ec_paramgen_curve:P-256")
RSA = ("rsa:2048",)


def issue(
    directory: Path, name: str, *extensions: str, subject: str = "", ca: str = "ca", algorithm: tuple[str, ...] = ECDSA
) -> None:
    """Writes NAME.crt and NAME.key, signed by `ca` in the same directory. A CA signs its own certificate."""
    options = ["-newkey", *algorithm, "-nodes", "-subj", f"/CN={subject or name}"]
    if name == ca:
        # Python's default TLS context refuses a CA without a key usage. Some servers use their CA's own certificate.
        options += ["-addext", "keyUsage=keyCertSign,digitalSignature"]
    else:
        options += ["-CA", f"{ca}.crt", "-CAkey", f"{ca}.key", "-addext", "basicConstraints=critical,CA:FALSE"]
    for extension in extensions:
        options += ["-addext", extension]
    run("openssl", "req", "-x509", *options, "-keyout", f"{name}.key", "-out", f"{name}.crt", cwd=directory)
