"""Writes an OCI image layout with uncompressed layers, which cost no CPU time to decompress."""

import hashlib
import io
import json
import tarfile

MEDIA_TYPE = "application/vnd.oci.image.{}".format
NAME_ANNOTATION = "org.opencontainers.image.ref.name"
CREATED = "2026-01-01T00:00:00Z"


class Layout:
    """An image layout in a new directory. `architecture` is a name of Go, such as amd64."""

    def __init__(self, directory, architecture):
        self.directory = directory
        self.architecture = architecture
        self.manifests = []
        (directory / "blobs/sha256").mkdir(parents=True)

    def add_layer(self, root, paths):
        """Stores these paths, which are relative to `root`, as a layer, and returns its
        descriptor.
        """
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w", format=tarfile.GNU_FORMAT) as tar:
            for path in sorted(paths):
                tar.add(root / path, str(path), recursive=False, filter=_without_names)
        return self._add_blob("layer.v1.tar", archive.getbuffer())

    def add_image(self, name, layers, container):
        """Stores the image REPOSITORY:TAG.

        `container` is the field `config` of its configuration.
        """
        config = {
            "architecture": self.architecture,
            "os": "linux",
            "created": CREATED,
            "config": container,
            "rootfs": {"type": "layers", "diff_ids": [layer["digest"] for layer in layers]},
            "history": [{"created": CREATED} for _ in layers],
        }
        manifest = {
            "schemaVersion": 2,
            "mediaType": MEDIA_TYPE("manifest.v1+json"),
            "config": self._add_blob("config.v1+json", json.dumps(config).encode()),
            "layers": layers,
        }
        descriptor = self._add_blob("manifest.v1+json", json.dumps(manifest).encode())
        self.manifests.append({**descriptor, "annotations": {NAME_ANNOTATION: name}})

    def finish(self):
        """Writes the index of the images."""
        index = {
            "schemaVersion": 2,
            "mediaType": MEDIA_TYPE("index.v1+json"),
            "manifests": self.manifests,
        }
        (self.directory / "index.json").write_text(json.dumps(index, indent=2))
        (self.directory / "oci-layout").write_text(json.dumps({"imageLayoutVersion": "1.0.0"}))

    def _add_blob(self, kind, content):
        digest = hashlib.sha256(content).hexdigest()
        (self.directory / "blobs/sha256" / digest).write_bytes(content)
        return {"mediaType": MEDIA_TYPE(kind), "digest": f"sha256:{digest}", "size": len(content)}


def _without_names(entry):
    # The names come from the users of the host, not from those of the image.
    entry.uname = ""
    entry.gname = ""
    return entry
