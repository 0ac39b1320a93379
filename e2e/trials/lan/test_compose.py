"""A Compose project with `driver: macvlan`, as the guides of Pi-hole and Home Assistant have it."""

import re
from pathlib import Path

import pytest

from lab import images
from lab.app import App
from lab.cluster import Namespace
from lab.hosts import Host
from lab.waiting import assert_becomes
from trials.lan.interfaces import WEB, Interface, assert_lan_reaches
from trials.lan.pods import LanPods
from trials.lan.segments import Segment
from trials.security.tenants import create_tenant, role_binding

pytestmark = pytest.mark.needs("dnsmasq")

SERVICES = ("fixed", "both", "leased")
SERVICE_MAC = "02:4c:41:4e:00:31"
NETWORK_MAC = "02:4c:41:4e:00:32"


def project(lan: Segment, release: int) -> str:
    return f"""
        x-orlop:
          rollout:
            observation: 1s
            progressDeadline: 120s
        x-web: &web
          image: base:1
          restart: always
          stop_grace_period: 1s
          command: [sh, -c, "{WEB}"]
          expose: ["8080"]
          environment: [RELEASE={release}]
        services:
          fixed:
            <<: *web
            # https://github.com/docker/compose/issues/10796
            mac_address: "{SERVICE_MAC}"
            networks:
              home:
                ipv4_address: {lan.address(231)}
          both:
            <<: *web
            networks:
              default: {{}}
              home:
                ipv4_address: {lan.address(232)}
                # https://github.com/docker/compose/issues/12687
                mac_address: "{NETWORK_MAC}"
          leased:
            <<: *web
            networks: [default, home]
        networks:
          home:
            driver: macvlan
            driver_opts:
              parent: eth0
            ipam:
              config:
                - subnet: {lan.address(0)}/24
                  gateway: {lan.router}
    """


def test_compose(
    future_namespace: Namespace, lan: Segment, first: Host, second: Host, work: Path
) -> None:
    """After a confirmation, services get their addresses or a lease, and keep them in a release.

    `compose down` leaves no link, and the role `edit` cannot deploy such a network.
    """
    # `orlop deploy` creates the namespace, with the level `baseline` unless the project needs more.
    app = App(future_namespace, work)
    pods = LanPods(app.namespace)
    public = app.cluster.namespace("kube-public")
    public.load_image(images.busybox("base:1"))

    app.write_compose(project(lan, release=1))
    result = app.deploy(check=False)
    assert result.status == 1
    assert "--yes" in result.output

    app.deploy("--yes")
    names, links = inspect_services(app)
    assert links["fixed"].identity == (SERVICE_MAC, lan.address(231))
    assert links["both"].identity == (NETWORK_MAC, lan.address(232))
    assert links["fixed"].prefix_length == links["both"].prefix_length == 24
    assert lan.acknowledgements(links["leased"]) > 0
    assert pods.fetch(names["both"], "leased")

    app.deploy()
    assert inspect_services(app) == (names, links)

    # https://github.com/docker/cli/issues/5861
    app.write_compose(project(lan, release=2))
    with (
        lan.assert_single_holder(links["fixed"].address),
        lan.assert_single_holder(links["leased"].address),
    ):
        app.deploy()
        next_names, next_links = inspect_services(app)
    for service in SERVICES:
        assert next_names[service] != names[service]
        assert next_links[service].identity == links[service].identity

    app.compose("down")
    for link in links.values():
        lan.assert_removed(link, first)
        lan.assert_removed(link, second)
    assert_becomes(lambda: pods.api.items(pods.definitions), [], timeout=30)

    create_tenant(app.namespace, "edit")
    public.apply(role_binding(app.namespace, app.name, "view", "tenant"))
    tenant = f"system:serviceaccount:{app.name}:tenant"
    result = app.deploy("--yes", "--timeout=60s", "--as", tenant, check=False)
    assert result.status == 1
    assert re.search("(?i)network.?attachment|macvlan", result.output)
    assert pods.api.items(pods.definitions) == []


def inspect_services(app: App) -> tuple[dict[str, str], dict[str, Interface]]:
    """Returns the only pod and the interface of each service, which must answer on the LAN."""
    pods = LanPods(app.namespace)
    names = {}
    links = {}
    for service in SERVICES:
        (name,) = app.pod_names(service)
        names[service] = name
        links[service] = pods.interface(name)
        assert_lan_reaches(pods.shell(name, "hostname"), links[service].address)
    return names, links
