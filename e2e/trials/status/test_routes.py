"""Ingresses with faults of their backends and of their certificates."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.api import Object
from lab.certificates import self_signed
from lab.cluster import Namespace
from lab.commands import run
from lab.local_cluster import LocalClusters
from lab.manifests import deployment, ingress, object_list, pod_spec, service
from lab.traffic import http_get
from lab.waiting import scaled, wait_until
from trials.status.guide import Status, finding, no_finding

# The ACME server of the issuer `down`, which never answers.
DIRECTORY = "https://127.0.0.1:1/directory"
FROM_ISSUER = {"orlop.dev/acme-issuer": "down"}
# Responds with status 500 to the paths that match PATTERN.
RESPONDER = r"""
read -r method path version || exit
while read -r line && [ ${#line} -gt 1 ]; do :; done
case $path in PATTERN) status=500;; *) status=200;; esac
printf "HTTP/1.1 $status X\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
"""


@pytest.fixture
def clients() -> Iterator[list[str]]:
    """Five source addresses in the sandbox. The gateway tells clients apart by their addresses."""
    addresses = [f"198.51.100.{number}" for number in range(11, 16)]
    for address in addresses:
        run("ip", "address", "add", f"{address}/32", "dev", "lo")
    yield addresses

    for address in addresses:
        run("ip", "address", "delete", f"{address}/32", "dev", "lo")


@pytest.mark.needs("libfaketime")
def test_routes(clusters: LocalClusters, clients: list[str], work: Path) -> None:
    """`orlop status` reports routes and their certificates as the guide says."""
    cluster = clusters.start()
    namespace = cluster.create_namespace()
    status = Status(cluster.orlop, "-n", namespace.name)
    create_certificates(namespace, work)
    create_routes(namespace)

    send_requests(cluster.node_addresses()["node-1"], clients)
    status.shows(
        {
            "An Ingress, Gateway or route is not served, or lacks a backend": [
                finding("routes", "problem", "other-class", "(?i)class"),
                finding("routes", "problem", "no-backend", "missing"),
            ],
            "Its clients get errors": [finding("routes", "problem", "broken", "^RequestsFail")],
            "What a scanner or one client can cause is at most a warning": [
                finding("routes", "warning", "search", "^RequestsFail")
            ],
            "A TLS Secret of an Ingress or Gateway expires within 14 days and a tenth of its lifetime, or clients reject it": [  # noqa: E501
                finding("certificates", "problem", "expires", "expires in"),
                finding("certificates", "problem", "other-name", "clients refuse"),
            ],
            "Within 90 days and a quarter of its lifetime is a warning": [
                finding("certificates", "warning", "expires-later", "expires in")
            ],
            "An ACME order has failed, or a renewal is overdue": [
                finding("certificates", "problem", "order-fails", "gets no certificate"),
                finding("certificates", "problem", "renewal-overdue", "needs a new certificate"),
            ],
            "A failed renewal is a warning while a quarter of the lifetime is left": [
                finding("certificates", "warning", "renewal-fails", "its renewal fails")
            ],
        }
    )

    wait = namespace.orlop.bind("wait", f"--timeout={scaled(90):g}s")
    wait("deployment/idle", "--for=jsonpath={.spec.replicas}=0")
    wait("pod", "-l", "app=idle", "--for=delete")
    status.shows({"It is idle": [no_finding("services", "idle")]})


def host(name: str) -> str:
    return f"{name}.status.example"


def create_certificates(namespace: Namespace, work: Path) -> None:
    def store(name: str, days_left: int, valid_for: str | None = None) -> None:
        certificate, key = self_signed(work, host(valid_for or name), days_left)
        namespace.orlop("create", "secret", "tls", name, "--cert", certificate, "--key", key)

    issuer = {
        "metadata": {"name": "acme-issuer-down"},
        "type": "orlop.dev/acme",
        "stringData": {"directory": DIRECTORY},
    }
    namespace.api.create("/api/v1/namespaces/kube-system/secrets", issuer)

    store("expires", days_left=5)
    store("expires-later", days_left=20)
    store("other-name", days_left=89, valid_for="other")
    for name, days_left in [("renewal-fails", 25), ("renewal-overdue", 20)]:
        store(name, days_left)
        namespace.orlop("annotate", "secret", name, f"orlop.dev/acme-directory={DIRECTORY}")


def site(name: str, failing_paths: str) -> list[Object]:
    script = RESPONDER.replace("PATTERN", failing_paths)
    spec = pod_spec(container={"command": ["nc", "-ll", "-p", "8080", "-e", "sh", "-c", script]})
    return [deployment(name, spec), service(name), ingress(name, host(name), name)]


def tls_ingress(name: str, annotations: Object | None = None) -> Object:
    tls = [{"hosts": [host(name)], "secretName": name}]
    return ingress(name, host(name), "search", annotations, tls=tls)


def create_routes(namespace: Namespace) -> None:
    objects = object_list(
        *site("broken", "*"),
        *site("search", "/invalid"),
        *site("idle", "/none"),
        ingress("other-class", host("other-class"), "search", ingressClassName="missing"),
        ingress("no-backend", host("no-backend"), "missing"),
        tls_ingress("expires"),
        tls_ingress("expires-later"),
        tls_ingress("other-name"),
        tls_ingress("order-fails", FROM_ISSUER),
        tls_ingress("renewal-fails", FROM_ISSUER),
        tls_ingress("renewal-overdue", FROM_ISSUER),
    )
    namespace.apply(objects)
    namespace.orlop("annotate", "service", "idle", "orlop.dev/idle-after=1s")


def send_requests(gateway: str, clients: list[str]) -> None:
    """All clients get errors from `broken`, but only the first client gets errors from `search`."""

    def get(client: str, name: str, path: str = "/") -> int:
        return http_get(gateway, path=path, host=host(name), timeout=10, source=client).status

    wait_until(lambda: get(clients[0], "search") == 200, "the site `search` responds", 90)
    wait_until(lambda: get(clients[0], "broken") == 500, "the site `broken` responds", 90)

    for client in clients * 6:
        get(client, "broken")
        get(client, "search")
        get(clients[0], "search", "/invalid")
