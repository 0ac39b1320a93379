#!/usr/bin/env python3
"""Serves an OCI image layout as a registry for pulls, with the repository names of Docker Hub:
library/NAME.

    mirror.py LAYOUT ADDRESS:PORT [CERTIFICATE KEY]

Uses plain HTTP, or HTTPS with a certificate and its key (PEM). Prints a line when it listens, and
logs to stderr. `PUT /tags/NAME:TAG` with another NAME:TAG as its body gives the first the image of
the second.
"""

import http.server
import json
import os
import re
import socketserver
import ssl
import sys
from pathlib import Path

# The imports below must leave no files of root in the checkout.
# ruff: noqa: E402
sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2]))
from lab.images import NAME_ANNOTATION


def load_routes(layout):
    """Returns the descriptor and the open file of each manifest and blob, by the path of its
    URL.
    """

    def entry(descriptor):
        # An open file remains readable when `make` replaces the layout.
        return descriptor, os.open(
            layout / "blobs" / descriptor["digest"].replace(":", "/"), os.O_RDONLY
        )

    routes = {}
    for image in json.loads((layout / "index.json").read_text())["manifests"]:
        repository, tag = image["annotations"][NAME_ANNOTATION].split(":")
        prefix = f"/v2/library/{repository}"
        _, file = entry(image)
        for reference in (tag, image["digest"]):
            routes[f"{prefix}/manifests/{reference}"] = (image, file)

        manifest = json.loads(os.read(file, image["size"]))
        for blob in (manifest["config"], *manifest["layers"]):
            routes[f"{prefix}/blobs/{blob['digest']}"] = entry(blob)
    return routes


class Handler(http.server.BaseHTTPRequestHandler):
    """Answers the requests of a pull, as in the OCI distribution specification."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    # Ends the connections of hosts that have lost power.
    timeout = 120

    def handle(self):
        """Serves one connection."""
        try:
            super().handle()
        except (ConnectionError, ssl.SSLError) as error:
            self.log_error("connection lost: %s", error)

    def do_GET(self):
        """Answers GET and HEAD."""
        path = self.path.partition("?")[0]
        if path in self.server.routes:
            self._send_content(*self.server.routes[path])
        elif path.rstrip("/") == "/v2":
            self._send_json(200, {})
        else:
            code = "BLOB_UNKNOWN" if "/blobs/" in path else "MANIFEST_UNKNOWN"
            self._send_json(
                404, {"errors": [{"code": code, "message": f"{path} is not in the mirror"}]}
            )

    do_HEAD = do_GET

    def do_PUT(self):
        """Moves a tag. Its repository keeps the earlier images."""
        repository, tag = self.path.removeprefix("/tags/").split(":")
        source, source_tag = (
            self.rfile.read(int(self.headers["Content-Length"])).decode().split(":")
        )
        routes = self.server.routes
        prefix = f"/v2/library/{source}/"
        for path in [
            path for path in list(routes) if path.startswith(prefix) and "/sha256:" in path
        ]:
            routes[f"/v2/library/{repository}/{path.removeprefix(prefix)}"] = routes[path]
        routes[f"/v2/library/{repository}/manifests/{tag}"] = routes[
            f"{prefix}manifests/{source_tag}"
        ]
        self._send_json(200, {})

    def _send_content(self, descriptor, file):
        size = descriptor["size"]
        headers = {
            "Content-Type": descriptor["mediaType"],
            "Docker-Content-Digest": descriptor["digest"],
        }

        # A client resumes a download with an open range. Other ranges may be ignored.
        resumed = re.fullmatch(r"bytes=(\d+)-", self.headers.get("Range", ""))
        start = int(resumed[1]) if resumed and int(resumed[1]) < size else 0
        if start:
            headers["Content-Range"] = f"bytes {start}-{size - 1}/{size}"
        self._send_headers(206 if start else 200, size - start, headers)

        if self.command == "GET":
            # Opened again, because threads must not share the position in the file.
            with open(f"/proc/self/fd/{file}", "rb") as content:
                self.connection.sendfile(content, start)

    def _send_json(self, status, value):
        body = json.dumps(value).encode()
        self._send_headers(status, len(body), {"Content-Type": "application/json"})
        if self.command == "GET":
            self.wfile.write(body)

    def _send_headers(self, status, length, headers):
        self.send_response(status)
        for name, value in {"Content-Length": length, **headers}.items():
            self.send_header(name, value)
        self.end_headers()


class Server(socketserver.ThreadingTCPServer):
    """A server that, unlike `http.server.HTTPServer`, does not wait for DNS at its start."""

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 128


def main(layout, address, *certificate_and_key):
    """Serves until the process is ended."""
    host, _, port = address.rpartition(":")
    server = Server((host, int(port)), Handler)
    server.routes = load_routes(Path(layout))

    if certificate_and_key:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*certificate_and_key)
        # The thread of a connection does the handshake, so that a slow client does not block the
        # others.
        server.socket = context.wrap_socket(
            server.socket, server_side=True, do_handshake_on_connect=False
        )

    print(f"listening on {host}:{server.server_address[1]}", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    if len(sys.argv) not in (3, 5):
        sys.exit(__doc__)
    main(*sys.argv[1:])
