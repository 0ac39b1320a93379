"""A small client of the Kubernetes API. A request costs far less than a run of kubectl."""

import base64
import contextlib
import http.client
import json
import ssl
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlparse

from lab.traffic import Response
from lab.waiting import scaled

# An API object or a kubeconfig, as decoded JSON.
Object = dict[str, Any]

JSON = "application/json"
MERGE_PATCH = "application/merge-patch+json"


class ApiError(Exception):
    """A request that had to succeed was refused."""


class Api:
    """A client with the server and the credentials of a minified, flattened kubeconfig."""

    def __init__(self, config: Object) -> None:
        cluster = config["clusters"][0]["cluster"]
        user = config["users"][0]["user"]
        self.url: str = cluster["server"]
        # Certificates of the cluster's authorities, in PEM.
        self.ca = base64.b64decode(cluster["certificate-authority-data"]).decode()
        self.headers = {"Accept": JSON, "User-Agent": "lab"}

        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.check_hostname = False
        self.tls.load_verify_locations(cadata=self.ca)

        if "token" in user:
            self.headers["Authorization"] = f"Bearer {user['token']}"
        if "client-certificate-data" in user:
            # The module `ssl` reads a client's certificate only from a file.
            with tempfile.NamedTemporaryFile() as file:
                parts = [user["client-certificate-data"], user["client-key-data"]]
                Path(file.name).write_bytes(b"\n".join(map(base64.b64decode, parts)))
                self.tls.load_cert_chain(file.name)

    def connect(self, timeout: float = 60) -> http.client.HTTPSConnection:
        """Returns a connection for tests that keep it open. Send `self.headers` with requests."""
        address = urlparse(self.url).netloc
        return http.client.HTTPSConnection(address, context=self.tls, timeout=timeout)

    def request(
        self,
        method: str,
        path: str,
        body: object = None,
        content_type: str = JSON,
        timeout: float = 60,
    ) -> Response:
        """Returns the response, whatever its status. A body that is no string is sent as JSON."""
        headers = dict(self.headers)
        data = None
        if body is not None:
            headers["Content-Type"] = content_type
            text = body if isinstance(body, str | bytes) else json.dumps(body)
            data = text.encode() if isinstance(text, str) else text

        with contextlib.closing(self.connect(scaled(timeout))) as connection:
            connection.request(method, path, data, headers)
            return Response.read(connection)

    def get(self, path: str) -> Object:
        return _decode(path, self.request("GET", path))

    def find(self, path: str) -> Object | None:
        """Like `get`, but returns None if the object does not exist."""
        response = self.request("GET", path)
        return None if response.status == 404 else _decode(path, response)

    def items(self, path: str) -> list[Object]:
        return self.get(path)["items"]

    def create(self, path: str, body: Object) -> Object:
        return _decode(path, self.request("POST", path, body))

    def patch(self, path: str, body: object, content_type: str = MERGE_PATCH) -> Object:
        return _decode(path, self.request("PATCH", path, body, content_type))

    def delete(self, path: str) -> Object:
        return _decode(path, self.request("DELETE", path))

    @contextlib.contextmanager
    def watch(self, path: str, timeout: float = 60) -> Iterator[Iterator[Object]]:
        """Opens a watch, and yields its events. Silence for `timeout` raises `TimeoutError`."""
        with contextlib.closing(self.connect(timeout)) as connection:
            connection.request("GET", path, headers=self.headers)
            response = connection.getresponse()
            if response.status != 200:
                raise ApiError(f"{path}: {response.status} {response.read()!r}")
            yield (json.loads(line) for line in response)


def condition(item: Object | None, name: str) -> str | None:
    """Returns the status of a condition, such as "True". None if the object does not have it."""
    for entry in (item or {}).get("status", {}).get("conditions", []):
        if entry["type"] == name:
            return entry["status"]
    return None


def _decode(path: str, response: Response) -> Object:
    if not 200 <= response.status < 300:
        raise ApiError(f"{path}: {response.status} {response.text}")
    return response.json()
