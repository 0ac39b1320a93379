"""A user without root, who deploys the examples from a laptop. Pebble issues their certificates."""

import json
import shutil
import ssl
from pathlib import Path

from apps import base_image
from lab import needs
from lab.commands import Program, run
from lab.hosts import API_PORT, Host, Labs
from lab.traffic import Response, http_request
from lab.waiting import wait_until

GUESTBOOK_HOST = "guestbook.example.com"
NOBODY = 65534
ACME_PORT = 14000
MANAGEMENT_PORT = 15000


class Laptop:
    """Boots a laptop with Orlop, the examples and their base image, and three bare hosts."""

    # Trusts the certificates of Pebble, after `start_issuer`.
    _tls: ssl.SSLContext

    def __init__(self, labs: Labs, ssh: bool) -> None:
        lab = labs.internet("a=public b=public c=public laptop=public", ssh=ssh)
        self.host = lab.laptop
        self.servers = lab.others(self.host)
        self.failure_logs = lab.failure_logs

        self.home = lab.shared / "user"
        self.kubeconfig = self.home / "kubeconfig"
        shutil.copytree(needs.REPOSITORY / "deploy/examples", self.home)
        shutil.copy(base_image.archive(), self.home / "base.tar")
        run("chown", "-R", f"{NOBODY}:{NOBODY}", self.home, *lab.directory.glob("ssh-key"))

        self.host.install(needs.orlop_binary())
        self.host.run("install", "-o", NOBODY, "/dev/null", "/var/lib/known_hosts")
        self.host.shell(f"echo {self.servers[0].public_address} {GUESTBOOK_HOST} >>/etc/hosts")

        as_user = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
        variables = {
            "HOME": self.home,
            "KUBECONFIG": self.kubeconfig,
            "SSL_CERT_FILE": self.home / "root.crt",
        }
        self.orlop = self.host.run.bind(*as_user, "orlop", env=variables, cwd=self.home)

    def orlop_in(self, example: str) -> Program:
        """Returns `orlop` in the user's copy of an example."""
        return self.orlop.bind(cwd=self.home / example)

    def published_address(self, example: str, service: str) -> str:
        """Returns the address of a node that offers the published ports of a service."""
        balancer = self.orlop("get", f"service/{service}-public", "-n", example, "-o", "json")
        return balancer.json()["status"]["loadBalancer"]["ingress"][0]["ip"]

    def use_server(self, server: Host) -> None:
        name = self.orlop("config", "view", "-o", "jsonpath={.clusters[0].name}").stdout
        url = f"https://{server.public_address}:{API_PORT}"
        self.orlop("config", "set-cluster", name, "--server", url)

    def load_base_image(self) -> None:
        """Replaces the downloads of the base image and of the packages."""
        self.orlop("image", "load", "-n", "kube-public", "base.tar", timeout=1200)

    def start_issuer(self) -> None:
        """Starts Pebble, and makes it the default issuer of the cluster."""
        address = self.host.public_address
        certificate = self._start_pebble(address)
        to_pebble = ssl.create_default_context(cafile=certificate)

        def download_root() -> str | None:
            response = http_request("GET", address, MANAGEMENT_PORT, "/roots/0", tls=to_pebble)
            return response.text if response.status == 200 else None

        root = wait_until(download_root, "Pebble answers", interval=0.2)
        (self.home / "root.crt").write_text(f"{root}\n")
        self._tls = ssl.create_default_context(cadata=root)

        create = self.orlop.bind("create", "secret", "generic", "-n", "kube-system")
        create(
            "acme-issuer-default",
            "--type=orlop.dev/acme",
            f"--from-literal=directory=https://{address}:{ACME_PORT}/dir",
            f"--from-file=ca.crt={certificate}",
        )

    def visit_guestbook(self, number: int = 0) -> Response:
        """Requests the guest book over HTTPS. Consecutive numbers ask each server in turn."""
        address = self.servers[number % len(self.servers)].public_address
        headers = {"Host": GUESTBOOK_HOST}
        return http_request("GET", address, 443, "/", headers, tls=self._tls, timeout=30)

    def _start_pebble(self, address: str) -> Path:
        """Returns the certificate of Pebble's own API."""
        certificate = self.home / "pebble.crt"
        key = self.home / "pebble.key"
        names = ["-subj", "/CN=pebble", "-addext", f"subjectAltName=IP:{address}"]
        request = run.bind("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *names)
        request("-addext", "basicConstraints=CA:false", "-keyout", key, "-out", certificate)

        settings = {
            "listenAddress": f"{address}:{ACME_PORT}",
            "managementListenAddress": f"{address}:{MANAGEMENT_PORT}",
            "httpPort": 80,
            "tlsPort": 443,
            "certificate": str(certificate),
            "privateKey": str(key),
            "keyAlgorithm": "ecdsa",
            "retryAfter": {"authz": 1, "order": 1},
        }
        config = self.home / "pebble.json"
        config.write_text(json.dumps({"pebble": settings}))
        self.host.spawn("pebble", "env", "PEBBLE_VA_NOSLEEP=1", "pebble", "-config", config)
        return certificate
