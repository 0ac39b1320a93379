"""Sends the requests of cases.py to Orlop's gateway and to nginx, and compares the outcomes."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.commands import run
from lab.traffic import http_get
from lab.waiting import wait_until
from nginx import backends
from nginx.cases import CASES, HTTP2_PORTS, ROOT
from nginx.client import NO_RESPONSE, Client
from nginx.site import Site, ingress, secret

NGINX_CONFIGURATION = """
daemon off;
master_process off;
pid WORK/pid;
error_log stderr crit;
events {}
http {
    access_log off;
    client_body_temp_path WORK/client_body;
    proxy_temp_path WORK/proxy;
    fastcgi_temp_path WORK/fastcgi;
    uwsgi_temp_path WORK/uwsgi;
    scgi_temp_path WORK/scgi;
    server_names_hash_bucket_size 128;
    ssl_certificate WORK/server.crt;
    ssl_certificate_key WORK/server.key;
    proxy_http_version 1.1;
    BLOCKS
}
"""


@pytest.mark.needs("nginx")
@pytest.mark.parametrize("name", CASES)
def test_compare(gateway: Client, nginx: Client, name: str) -> None:
    """An Ingress with annotations of ingress-nginx responds as nginx does."""
    host = f"{name}.example"
    for request in CASES[name].requests:
        expected = nginx.outcome(host, request)
        assert NO_RESPONSE not in expected, request
        assert gateway.outcome(host, request) == expected, request


@pytest.fixture(scope="module")
def credentials(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("nginx")
    backends.write_credentials(folder)
    return folder


@pytest.fixture(scope="module")
def ports(site: Site, credentials: Path) -> Iterator[dict[str, int]]:
    """The ports of the running backends, by the name of their Service."""
    ports = dict(HTTP2_PORTS)
    with contextlib.ExitStack() as stack:
        for service in backends.SERVICES:
            server = backends.backend(service, site.test_address, credentials)
            ports[service] = stack.enter_context(server).port
        yield ports


@pytest.fixture(scope="module")
def gateway(site: Site, credentials: Path, ports: dict[str, int]) -> Client:
    """A client of Orlop's gateway, which serves all cases."""
    create_secrets(site, credentials)
    site.orlop("create", "configmap", "auth-headers", "--from-literal=X-Realm=shop")
    site.orlop("create", "configmap", "headers", "--from-literal=X-Custom=yes")

    for service, port in ports.items():
        site.add_service(service, port)
    site.add_service("both", ports["web"], ports["next"])
    site.add_service("empty")

    ingresses = []
    for name, case in CASES.items():
        for index, (paths, templates) in enumerate(case.ingresses):
            annotations = {
                key: value.replace("CLIENT", site.test_address) for key, value in templates.items()
            }
            host = f"{name}.example"
            ingresses.append(ingress(f"{name}-{index}", host, paths, annotations, case.tls))
    site.apply(*ingresses)

    # The second Ingress is published after all writes of the reconcile that published the first.
    for name in ("first", "second"):
        site.apply(ingress(name, f"{name}.example", ROOT, {}))
        wait_until_served(site.gateway, f"{name}.example")
    return Client(site.gateway, credentials)


@pytest.fixture(scope="module")
def nginx(site: Site, credentials: Path, ports: dict[str, int]) -> Iterator[Client]:
    """A client of an nginx that serves all cases."""
    blocks = [f"upstream {name} {{ server CLIENT:{port}; }}" for name, port in ports.items()]
    for name, case in CASES.items():
        listen = f"listen 80; listen 443 ssl; server_name {name}.example;"
        blocks += [case.http, f"server {{ {listen} {case.server} }}"]

    configuration = credentials / "nginx.conf"
    configuration.write_text(
        NGINX_CONFIGURATION.replace("BLOCKS", "\n".join(blocks))
        .replace("BOTH", f"server CLIENT:{ports['web']}; server CLIENT:{ports['next']};")
        .replace("PASS", "proxy_set_header Host $http_host; proxy_pass")
        .replace("CLIENT", site.test_address)
        .replace("WORK", str(credentials)),
        encoding="utf-8",
    )

    program = run.bind("nginx", "-e", "stderr", "-c", configuration)
    program("-t")
    with program.start():
        wait_until_served(site.test_address, "ready.example")
        yield Client(site.test_address, credentials)


def create_secrets(site: Site, credentials: Path) -> None:
    def read(name: str) -> str:
        return (credentials / name).read_text()

    def key_pair(name: str) -> dict[str, str]:
        return {"tls.crt": read(f"{name}.crt"), "tls.key": read(f"{name}.key")}

    user, password_hash = read("users").strip().split(":")
    site.apply(
        secret("tls", key_pair("server")) | {"type": "kubernetes.io/tls"},
        secret("ca", {"ca.crt": read("ca.crt"), **key_pair("alice")}),
        secret("users", {"auth": read("users")}),
        secret("user-map", {user: password_hash}),
    )


def wait_until_served(address: str, host: str) -> None:
    wait_until(lambda: http_get(address, host=host).status == 200, f"{address} serves {host}", 180)
