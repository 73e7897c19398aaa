"""Builds the container images that kubeadm and the tests need from local programs, so that nothing is pulled."""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path
from typing import Any

from support.kubernetes_programs import SERVERS

BIN = "usr/local/bin"
BUSYBOX = "busybox:stable"
APPLETS = "sh", "sed", "sleep", "httpd", "nslookup"
# conda-forge's CoreDNS is too old for the option `disable` in kubeadm's Corefile.
COREDNS = "sed /disable/d /etc/coredns/Corefile >/dev/shm/Corefile && exec coredns -conf /dev/shm/Corefile"
SETTINGS: dict[str, dict[str, Any]] = {
    "pause": {"Entrypoint": ["sleep", "1000000"]},
    "coredns": {"Entrypoint": ["sh", "-c", COREDNS]},
    "busybox": {"StopSignal": "SIGKILL"},  # httpd ignores SIGTERM as a container's first process
}


def etcd_tag() -> str:
    """Return the image tag for the etcd in PATH. kubeadm chooses etcd's options by that tag."""
    return re.findall(r"etcd Version: (\S+)", subprocess.check_output(["etcd", "--version"], text=True))[0]


def image_names(programs: Path, version: str) -> dict[str, str]:
    """Return the full names of the images, by their short names, such as `pause`."""
    argv = [programs / "kubeadm", "config", "images", "list", f"--kubernetes-version={version}"]
    names = [*subprocess.check_output(argv, text=True).split(), BUSYBOX]
    found = {name.rpartition("/")[2].partition(":")[0]: name for name in names}
    return found | {"etcd": f"{found['etcd'].rpartition(':')[0]}:{etcd_tag()}"}


def write_archive(path: Path, programs: Path, names: dict[str, str]) -> None:
    """Write all images in the format of `docker save`. They share one layer, which holds all programs."""
    architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    with tempfile.TemporaryFile(dir=path.parent) as layer, tarfile.open(path, "w") as archive:
        _write_layer(layer, programs)
        layer.seek(0)
        layers = {"type": "layers", "diff_ids": [f"sha256:{hashlib.file_digest(layer, 'sha256').hexdigest()}"]}
        _add(archive, "layer.tar", layer)
        for short in names:
            config = {"Env": [f"PATH=/{BIN}"], "Labels": {"program": short}, **SETTINGS.get(short, {})}
            image = {"architecture": architecture, "os": "linux", "config": config, "rootfs": layers}
            _add(archive, f"{short}.json", io.BytesIO(json.dumps(image).encode()))
        images = [{"Config": f"{short}.json", "RepoTags": [names[short]], "Layers": ["layer.tar"]} for short in names]
        _add(archive, "manifest.json", io.BytesIO(json.dumps(images).encode()))


def _write_layer(file: Any, programs: Path) -> None:
    sources = [programs / name for name in (*SERVERS, "kube-proxy", "coredns", "busybox")]
    sources += [Path(shutil.which(name) or f"/usr/sbin/{name}") for name in ("nft", "etcd")]
    files = {f"{BIN}/{source.name}": source for source in sources}
    for source in sources:
        libraries = subprocess.run(["ldd", source], capture_output=True, text=True, check=False).stdout
        files |= {library[1:]: Path(library) for library in re.findall(r"(/\S+) \(0x", libraries)}
    files["etc/protocols"] = Path("/etc/protocols")  # nft looks up `tcp` and `udp` there
    with tarfile.open(fileobj=file, mode="w") as layer:
        for name, source in files.items():
            with source.open("rb") as content:
                _add(layer, name, content)
        for applet in APPLETS:
            link = tarfile.TarInfo(f"{BIN}/{applet}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            layer.addfile(link)


def _add(archive: tarfile.TarFile, name: str, content: Any) -> None:
    entry = tarfile.TarInfo(name)
    entry.size, entry.mode = content.seek(0, os.SEEK_END), 0o755
    content.seek(0)
    archive.addfile(entry, content)
