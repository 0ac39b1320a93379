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
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from lab import needs
from lab.commands import run

# Name of `busybox()`. The nodes of each test cluster have this image.
BOX = "box:1"
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]

INDEX_TYPE = "application/vnd.oci.image.index.v1+json"
MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
CONFIG_TYPE = "application/vnd.oci.image.config.v1+json"
LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar"
# Holds the tag of an image in the index of an OCI image layout.
NAME_ANNOTATION = "org.opencontainers.image.ref.name"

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


def layer_from_disk(root: Path, paths: Iterable[Path], preserve: bool = False) -> bytes:
    """Returns a layer with exactly these paths, which are relative to `root`.

    With `preserve`, the files keep their owners and times. Otherwise they belong to root.
    """

    def normalize(header: tarfile.TarInfo) -> tarfile.TarInfo:
        # The names come from the users of the host, not from the users of the image.
        header.uname = header.gname = ""
        if not preserve:
            header.uid = header.gid = header.mtime = 0
        return header

    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for path in sorted(paths):
            tar.add(root / path, str(path), recursive=False, filter=normalize)
    return archive.getvalue()


def digest(data: bytes) -> str:
    return "sha256:" + hashlib.sha256(data).hexdigest()


def _descriptor(media_type: str, blob: bytes) -> dict[str, Any]:
    return {"mediaType": media_type, "digest": digest(blob), "size": len(blob)}


@dataclasses.dataclass
class Image:
    """An image. `config` has the keys of the OCI image specification, such as `Cmd` and `User`."""

    tag: str
    layers: list[bytes] = dataclasses.field(repr=False)
    config: dict[str, Any]
    architecture: str = ARCHITECTURE
    # A time in the format of RFC 3339. With it, the image also has a history.
    created: str | None = None

    def config_blob(self) -> bytes:
        document: dict[str, Any] = {
            "architecture": self.architecture,
            "os": "linux",
            "config": self.config,
            "rootfs": {"type": "layers", "diff_ids": [digest(data) for data in self.layers]},
        }
        if self.created:
            document["created"] = self.created
            document["history"] = [{"created": self.created} for _ in self.layers]
        return json.dumps(document).encode()

    def manifest(self) -> bytes:
        """Returns the OCI manifest, as a registry serves it."""
        document = {
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": _descriptor(CONFIG_TYPE, self.config_blob()),
            "layers": [_descriptor(LAYER_TYPE, data) for data in self.layers],
        }
        return json.dumps(document).encode()

    def write(self, path: Path, *other_tags: str) -> Path:
        """Writes the image in the format of `docker save`, and returns the path."""
        layers = {f"layer-{index}.tar": data for index, data in enumerate(self.layers)}
        tags = [self.tag, *other_tags]
        manifest = [{"Config": "config.json", "RepoTags": tags, "Layers": list(layers)}]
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


def write_layout(folder: Path, images: Iterable[Image]) -> Path:
    """Writes an OCI image layout to a new folder, and returns the folder."""
    blobs = folder / "blobs/sha256"
    blobs.mkdir(parents=True)

    descriptors = []
    for image in images:
        manifest = image.manifest()
        for blob in (manifest, image.config_blob(), *image.layers):
            (blobs / digest(blob).removeprefix("sha256:")).write_bytes(blob)
        annotations = {NAME_ANNOTATION: image.tag}
        descriptors.append({**_descriptor(MANIFEST_TYPE, manifest), "annotations": annotations})

    index = {"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": descriptors}
    (folder / "index.json").write_text(json.dumps(index, indent=2))
    (folder / "oci-layout").write_text(json.dumps({"imageLayoutVersion": "1.0.0"}))
    return folder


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
