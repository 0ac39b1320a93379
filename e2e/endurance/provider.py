"""The services of others that a team uses: DNS, Docker Hub, an ACME issuer, storage for backups,
and alerts.
"""

import http.client
import http.server
import json
import socketserver
import ssl
import sys
import threading
from pathlib import Path

from history import now
from lab.commands import run
from lab.waiting import wait_until

MACHINE = "provider"
# The host on which the team tests its backups. It is in the network of the first host.
SPARE = "spare"
SITE = "shop.example.com"
ISSUER = "acme.example.com"
REGISTRY = "registry-1.docker.io"
STORAGE = "storage.example.com"
ALERTS = "alerts.example.com"
BACKUP_DIRECTORY = "/var/lib/backups"
REPOSITORY = f"sftp:root@{STORAGE}:{BACKUP_DIRECTORY}/shop"
# Each host of the lab has this address in /etc/resolv.conf.
DNS_ADDRESS = "192.0.2.53"
MIRROR = Path(__file__).resolve().parent / "images/mirror.py"
# Certificates outlast all jumps of the clocks, because the issuer keeps the real time.
CERTIFICATE_DAYS = 3650


class Provider:
    """Runs the services on one machine.

    `alerts` has each message of the cluster, with its time in `at`.
    """

    def __init__(self, network, history, folder, tools):
        self.network = network
        self.history = history
        self.folder = folder
        self.host = network.lab[MACHINE]
        self.address = self.host.public_address
        self.alerts = []
        self.alerts_of_spare = []
        self.site_addresses = []

        self.create_certificate()
        self.start_dns()
        self.host.spawn(
            "mirror",
            sys.executable,
            MIRROR,
            tools.images,
            f"{self.address}:443",
            folder / "provider.crt",
            folder / "provider.key",
        )
        self.host.start_sshd()
        network.must(MACHINE, f"mkdir {BACKUP_DIRECTORY}")
        self.start_alert_receiver()
        self.start_issuer(tools.pebble)

    def create_certificate(self):
        """Creates the certificate of the services. It is its own CA."""
        run(
            *("openssl", "req", "-x509", "-subj", "/CN=provider", "-days", CERTIFICATE_DAYS),
            *("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"),
            *("-addext", f"subjectAltName=DNS:{ISSUER},DNS:{REGISTRY},IP:{self.address}"),
            *("-addext", "basicConstraints=CA:false"),
            *("-keyout", "provider.key", "-out", "provider.crt"),
            cwd=self.folder,
        )

    def start_dns(self):
        """Starts a name server that knows only the names of this test."""
        self.write_names()
        self.network.must("internet", f"ip address add {DNS_ADDRESS}/32 dev lo")
        self.network.lab.internet.spawn(
            "dns",
            "dnsmasq",
            "--keep-in-foreground",
            "--conf-file=/dev/null",
            "--user=root",
            "--pid-file=",
            "--no-resolv",
            "--no-hosts",
            "--local=/#/",
            "--bind-interfaces",
            f"--listen-address={DNS_ADDRESS}",
            f"--addn-hosts={self.folder / 'names'}",
        )

    def write_names(self):
        """Writes the records of the name server."""
        rows = [f"{self.address} {ISSUER} {REGISTRY} {STORAGE} {ALERTS}"]
        rows += [f"{address} {SITE}" for address in self.site_addresses]
        (self.folder / "names").write_text("\n".join(rows) + "\n")

    def point_site_at(self, addresses):
        """Replaces the addresses of the site in the DNS."""
        self.site_addresses = list(addresses)
        self.write_names()
        self.network.must("internet", 'kill -HUP "$(cat "$LAB_DIR/internet/dns.pid")"')

    def move_tag(self, tag, image):
        """Gives a tag in the registry, which may be new, the content of another image."""
        context = ssl.create_default_context(cafile=self.folder / "provider.crt")
        connection = http.client.HTTPSConnection(self.address, context=context, timeout=10)
        connection.request("PUT", f"/tags/{tag}", image)
        status = connection.getresponse().status
        connection.close()
        if status != 200:
            raise RuntimeError(f"the registry answers with {status} when {tag} is moved to {image}")

    def start_issuer(self, pebble):
        """Starts Pebble, and writes the certificates that all machines trust to `trusted.crt`."""
        certificate = self.folder / "provider.crt"
        settings = self.folder / "pebble.json"
        settings.write_text(
            json.dumps(
                {
                    "pebble": {
                        "listenAddress": ":14000",
                        "managementListenAddress": ":15000",
                        "httpPort": 80,
                        "tlsPort": 443,
                        "certificate": str(certificate),
                        "privateKey": str(self.folder / "provider.key"),
                        "keyAlgorithm": "ecdsa",
                        "retryAfter": {"authz": 1, "order": 1},
                        "profiles": {"default": {"validityPeriod": CERTIFICATE_DAYS * 86400}},
                    }
                }
            )
        )
        self.host.spawn("pebble", "env", "PEBBLE_VA_NOSLEEP=1", pebble, "-config", settings)

        def read_root():
            context = ssl.create_default_context(cafile=certificate)
            connection = http.client.HTTPSConnection(
                self.address, 15000, context=context, timeout=10
            )
            try:
                connection.request("GET", "/roots/0")
                return connection.getresponse().read().decode()
            except ConnectionRefusedError:
                return None

        root = wait_until(
            read_root, "Pebble answers", 30, interval=0.1, details=lambda: self.host.log("pebble")
        )
        self.trusted = self.folder / "trusted.crt"
        self.trusted.write_text(certificate.read_text() + root)

    def start_alert_receiver(self):
        """Starts a webhook on port 80.

        It is a thread of this process, with its socket in the provider's network.
        """
        provider = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                alert = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                provider.history.log(f"alert: {alert['title']}\n{alert['text']}")
                is_own = self.client_address[0] != provider.network.public[SPARE]
                (provider.alerts if is_own else provider.alerts_of_spare).append(
                    {**alert, "at": now()}
                )
                self.send_response(204)
                self.end_headers()

            def log_message(self, *_):
                pass

        with self.host.network():
            server = socketserver.ThreadingTCPServer((self.address, 80), Handler)
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
