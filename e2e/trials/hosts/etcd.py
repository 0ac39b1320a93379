"""Three members of etcd with its default settings, as the reference for Orlop's store."""

import base64
import json
import os
import secrets

from lab import faults, needs
from lab.hosts import Host, Lab
from lab.traffic import Response, http_request
from lab.waiting import wait_until

CLIENT_PORT = 2379
PEER_PORT = 2380


class Etcd:
    """A member on each host of a lab, subject to `faults.slow_disk`."""

    def __init__(self, lab: Lab) -> None:
        self.hosts = lab.hosts
        members = ",".join(f"{host.name}={_url(host, PEER_PORT)}" for host in self.hosts)
        for host in self.hosts:
            host.spawn(
                "etcd",
                *faults.sync_wrapper(host),
                needs.program("etcd"),
                f"--name={host.name}",
                f"--data-dir={host.data}/etcd",
                f"--initial-cluster={members}",
                f"--listen-peer-urls={_url(host, PEER_PORT)}",
                f"--initial-advertise-peer-urls={_url(host, PEER_PORT)}",
                f"--listen-client-urls={_url(host, CLIENT_PORT)}",
                f"--advertise-client-urls={_url(host, CLIENT_PORT)}",
            )

        wait_until(
            lambda: all(self.write(host).status == 200 for host in self.hosts),
            "each member of etcd accepts writes",
            details=lambda: self.hosts[0].log("etcd"),
        )

    def write(self, host: Host, size: int = 0, timeout: float = 10) -> Response:
        """Stores `size` random bytes under a new key."""
        body = {"key": secrets.token_hex(8), "value": base64.b64encode(os.urandom(size)).decode()}
        return _call(host, "kv/put", body, timeout)

    def leader(self) -> Host:
        def find() -> Host | None:
            for host in self.hosts:
                status = _call(host, "maintenance/status", {}, timeout=30).json()
                if status.get("leader") == status["header"]["member_id"]:
                    return host
            return None

        return wait_until(find, "etcd has a leader")


def _url(host: Host, port: int) -> str:
    return f"http://{host.public_address}:{port}"


def _call(host: Host, method: str, body: dict[str, str], timeout: float) -> Response:
    path = f"/v3/{method}"
    address = host.public_address
    return http_request("POST", address, CLIENT_PORT, path, body=json.dumps(body), timeout=timeout)
