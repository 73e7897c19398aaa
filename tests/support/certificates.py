"""Certificates for clients of etcd and for a gateway."""

from __future__ import annotations

import subprocess
from pathlib import Path

SHARED_ADDRESS = "127.0.0.1"  # in a certificate that all nodes share, whose clients expect this address


def issue(directory: Path, address: str, client: str = "client") -> None:
    """Write NAME.pem and NAME.key for `ca`, `node`, `client` and `stranger`.

    `ca` signs `client` and `node`, which is valid for `address`. `stranger` is self-signed.
    """
    new = ["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2"]
    new += ["-addext", "keyUsage=critical,digitalSignature,keyCertSign"]  # which Python 3.13 demands
    for name in ("ca", "stranger", "node", "client"):
        signed = ["-CA", "ca.pem", "-CAkey", "ca.key"] if name in ("node", "client") else []
        addresses = ["-addext", f"subjectAltName=IP:{address}"] if name == "node" else []
        files = ["-keyout", f"{name}.key", "-out", f"{name}.pem"]
        argv = ["openssl", *new, "-subj", f"/CN={client if name == 'client' else name}", *signed, *addresses, *files]
        subprocess.run(argv, cwd=directory, check=True, capture_output=True)


def revoke(issued: Path, directory: Path, *names: str) -> Path:
    """Add the named certificates from `issued` to the revocation list in `directory`, and return the list's path."""
    (directory / "index").touch()
    (directory / "ca.cnf").write_text("[ca]\ndefault_ca=it\n[it]\ndatabase=index\ndefault_md=sha256\n")
    argv = ["openssl", "ca", "-config", "ca.cnf", "-cert", f"{issued}/ca.pem", "-keyfile", f"{issued}/ca.key"]
    steps = [["-revoke", f"{issued}/{name}.pem"] for name in names]
    for step in (*steps, ["-gencrl", "-crldays", "1", "-out", "crl.new"]):
        subprocess.run([*argv, *step], cwd=directory, check=True, capture_output=True)
    return (directory / "crl.new").replace(directory / "crl.pem")
