"""Container images for tests, made without a network.

Example:
    page = layer(directory("site"), file("site/index.html", "hello"))
    app.load_image(busybox("web:1", page, Cmd=["httpd", "-f", "-h", "/site"]))
"""

import contextlib
import dataclasses
import functools
import hashlib
import io
import json
import platform
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from lab import needs
from lab.commands import run

# Name of `busybox()`. The nodes of each test cluster have this image.
BOX = "box:1"
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]

# A member of a tar archive, with its content.
Entry = tuple[tarfile.TarInfo, bytes]


def directory(name: str, mode: int = 0o755, uid: int = 0, gid: int = 0) -> Entry:
    return _header(name, type=tarfile.DIRTYPE, mode=mode, uid=uid, gid=gid), b""


def file(
    name: str, content: str | bytes = "", mode: int = 0o644, uid: int = 0, gid: int = 0
) -> Entry:
    data = content.encode() if isinstance(content, str) else content
    return _header(name, size=len(data), mode=mode, uid=uid, gid=gid), data


@functools.cache
def compiled(source: Path) -> Entry:
    """Compiles NAME.c to the static program /bin/NAME. Needs cc."""
    with tempfile.TemporaryDirectory() as folder:
        program = Path(folder) / source.stem
        run("cc", "-O1", "-static", "-pthread", "-o", program, source)
        return file(f"bin/{source.stem}", program.read_bytes(), 0o755)


def symlink(name: str, target: str) -> Entry:
    return _header(name, type=tarfile.SYMTYPE, mode=0o777, linkname=target), b""


def _header(name: str, **attributes: object) -> tarfile.TarInfo:
    header = tarfile.TarInfo(name)
    for attribute, value in attributes.items():
        setattr(header, attribute, value)
    return header


def layer(*entries: Entry) -> bytes:
    """Returns an uncompressed tar archive."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w", format=tarfile.PAX_FORMAT) as tar:
        for header, content in entries:
            tar.addfile(header, io.BytesIO(content))
    return archive.getvalue()


def digest(data: bytes) -> str:
    return "sha256:" + hashlib.sha256(data).hexdigest()


@dataclasses.dataclass
class Image:
    """An image. `config` has the keys of the OCI image specification, such as `Cmd` and `User`."""

    tag: str
    layers: list[bytes] = dataclasses.field(repr=False)
    config: dict[str, Any]
    architecture: str = ARCHITECTURE

    def config_blob(self) -> bytes:
        document = {
            "architecture": self.architecture,
            "os": "linux",
            "config": self.config,
            "rootfs": {"type": "layers", "diff_ids": [digest(data) for data in self.layers]},
        }
        return json.dumps(document).encode()

    def write(self, path: Path) -> Path:
        """Writes the image in the format of `docker save`, and returns the path."""
        layers = {f"layer-{index}.tar": data for index, data in enumerate(self.layers)}
        manifest = [{"Config": "config.json", "RepoTags": [self.tag], "Layers": list(layers)}]
        archive = layer(
            file("config.json", self.config_blob()),
            file("manifest.json", json.dumps(manifest)),
            *(file(name, data) for name, data in layers.items()),
        )
        path.write_bytes(archive)
        return path

    @contextlib.contextmanager
    def archive(self) -> Iterator[Path]:
        """Yields a temporary file with the image."""
        with tempfile.TemporaryDirectory() as folder:
            yield self.write(Path(folder) / "image.tar")


def busybox(tag: str = BOX, *layers: bytes, **config: Any) -> Image:
    """Returns an image of `busybox_layer` and further layers. By default it sleeps."""
    defaults = {"Env": ["PATH=/bin"], "Cmd": ["sleep", "36000"]}
    return Image(tag, [busybox_layer(), *layers], defaults | config)


@functools.cache
def busybox_layer() -> bytes:
    """Returns a root file system with busybox, the users root and web, and an empty /srv/app."""
    program = needs.program("busybox")
    applets = run(program, "--list").stdout.split()
    return layer(
        directory("bin"),
        file("bin/busybox", program.read_bytes(), 0o755),
        *(symlink(f"bin/{applet}", "busybox") for applet in applets if applet != "busybox"),
        directory("etc"),
        file("etc/passwd", "root:x:0:0:root:/root:/bin/sh\nweb:x:1000:1000:web:/srv/app:/bin/sh\n"),
        file("etc/group", "root:x:0:\nweb:x:1000:\nextra:x:50000:web\n"),
        file("etc/hostname", "build-host\n"),
        directory("root", 0o700),
        directory("run"),
        directory("srv"),
        directory("srv/app", 0o2775, 1000, 2000),
        directory("tmp", 0o1777),
        directory("var"),
        symlink("var/run", "/run"),
    )
