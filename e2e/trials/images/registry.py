"""The registry protocol, to push images and to play a registry, and the space that images take."""

from collections.abc import Callable
from pathlib import Path

from lab import images
from lab.cluster import Namespace
from lab.commands import run
from lab.http_server import HttpServer, Reply, Request
from lab.manifests import manifest
from lab.traffic import Response

MIB = 1 << 20

BINARY = "application/octet-stream"


def public_registry(
    image: images.Image, has_layers: Callable[[], bool] = lambda: True
) -> HttpServer:
    """Returns a registry without passwords, which serves the same image under every name.

    `has_layers` can delay or refuse the download of a layer.
    """
    document = image.manifest()
    headers = {
        "Content-Type": images.MANIFEST_TYPE,
        "Docker-Content-Digest": images.digest(document),
    }
    blobs = {images.digest(blob): blob for blob in [image.config_blob(), *image.layers]}

    def respond(request: Request) -> Reply:
        *_, collection, name = request.path.partition("?")[0].split("/")
        if collection == "manifests":
            return Reply(200, document, headers)
        if name in blobs and (blobs[name] not in image.layers or has_layers()):
            return Reply(200, blobs[name], {"Content-Type": BINARY})
        return Reply(200 if request.path == "/v2/" else 404, b"{}")

    return HttpServer(respond)


def push_blob(user: Namespace, repository: str, blob: bytes) -> Response:
    """Uploads a blob to the cluster's registry, in one request."""
    path = f"/v2/{user.name}/{repository}/blobs/uploads/?digest={images.digest(blob)}"
    return user.api.request("POST", path, blob, BINARY)


def limit_image_storage(namespace: Namespace, size: str) -> None:
    spec = {"hard": {"orlop.dev/image-storage": size}}
    namespace.apply(manifest("v1", "ResourceQuota", "images", spec))


def disk_usage(folder: Path, *patterns: str) -> int:
    """Returns the bytes that a folder takes on its disk, or only its paths that match a pattern.

    A file with several names counts once.
    """
    paths = [path for pattern in patterns for path in folder.glob(pattern)]
    if not folder.exists() or (patterns and not paths):
        raise FileNotFoundError(f"nothing to measure in {folder}, with the patterns {patterns}")

    # `du` fails if the cluster removes a file meanwhile, but still prints the total.
    result = run("du", "-sxc", "--block-size=1", *(paths or [folder]), check=False)
    return int(result.stdout.splitlines()[-1].split()[0])
