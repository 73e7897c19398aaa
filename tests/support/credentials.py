"""Certificates from the CA of a cluster of daemons, and foodctl as root on one of its nodes."""

from __future__ import annotations

import os
import ssl
from pathlib import Path
from unittest.mock import patch

from support.daemons import Cluster, Node
from support.foodctl import Foodctl, Result
from support.real_node import RealNode

from food.shared.security.authority import Authority, Issued


def authority_of(cluster: Cluster) -> Authority:
    return Authority(cluster.secret_file.read_bytes(), "food")


def write_files(directory: Path, authority: Authority, issued: Issued) -> Path:
    """Write the files of a directory of credentials, which trusts `authority`."""
    directory.mkdir(exist_ok=True)
    for name, data in ("ca", authority.pem()), ("cert", issued.certificate), ("key", issued.key):
        (directory / f"{name}.pem").write_bytes(data)
    return directory


def gateway_options(node: Node) -> list[str]:
    """Issue a node's certificate, and return the options of a gateway that demands a client's."""
    authority = authority_of(node.cluster)
    files = write_files(node.run_dir.parent / "tls", authority, authority.issue_node([node.address]))
    return [f"--{name}={files}/{name}.pem" for name in ("ca", "cert", "key")] + ["--local=certificate"]


def tls_context(directory: Path) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=directory / "ca.pem")
    context.load_cert_chain(directory / "cert.pem", directory / "key.pem")
    return context


def foodctl_on(node: Node | RealNode, *words: object, code: int | None = 0) -> Result:
    """Run foodctl in this process, as root on a node whose run directory is named after the resource."""
    run_dir = node.run_dir.with_name("food")  # a RealNode's has that name already
    if not run_dir.exists():
        run_dir.symlink_to(node.run_dir)
    socket = str(run_dir / "client.sock")
    with (
        patch.dict(os.environ),
        patch("food.foodctl.credentials.local_socket", lambda _: socket),
        patch("food.foodctl.users.local_socket", lambda _: socket),
        patch("food.client.target.local_socket", lambda _: socket),
    ):
        os.environ.pop("FOOD_KEY_FILE", None)
        return Foodctl()(*words, code=code)
