"""A registry that plays Docker Hub for the hosts of a lab, with the images of `stacks.images`."""

import re
import ssl
from pathlib import Path

from lab.commands import run
from lab.hosts import Lab
from lab.http_server import HttpServer, Reply, Request
from lab.images import MANIFEST_TYPE
from stacks.images import Store

NAME = "registry-1.docker.io"


class Hub(HttpServer):
    """Runs during a `with` block. Its clients need `certificate` in the variable SSL_CERT_FILE."""

    def __init__(self, lab: Lab) -> None:
        self.store = Store()
        self.certificate = lab.shared / "hub.crt"
        key = lab.shared / "hub.key"
        run(
            *("openssl", "req", "-x509", "-nodes", "-newkey", "ed25519", "-subj", f"/CN={NAME}"),
            *("-addext", f"subjectAltName=DNS:{NAME}", "-addext", "basicConstraints=CA:FALSE"),
            *("-out", self.certificate, "-keyout", key),
        )
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.certificate, key)

        for host in lab.hosts:
            host.shell(f"echo {lab.test_address} {NAME} >>/etc/hosts")
        super().__init__(self._respond, lab.test_address, tls, keep_alive=True, port=443)

    def _respond(self, request: Request) -> Reply:
        match = re.match(r"/v2/(.+)/(?:manifests|blobs)/([^?]+)", request.path)
        if match is None:
            return Reply(200 if request.path == "/v2/" else 404)

        repository, reference = match.groups()
        try:
            digest = reference if ":" in reference else self.store.resolve(repository, reference)
            blob = self.store.blobs[digest]
        except KeyError:
            return Reply(404)

        body = blob.read_bytes() if isinstance(blob, Path) else blob
        return Reply(200, body, {"Content-Type": MANIFEST_TYPE, "Docker-Content-Digest": digest})
