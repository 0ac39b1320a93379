"""The cluster that the tests of this folder share, and its networks."""

import contextlib
import secrets
from collections.abc import Iterator

import pytest

from lab import sandbox
from lab.cluster import Cluster, Namespace
from lab.hosts import Host, Lab, Labs
from lab.installation import install, wait_until_ready
from lab.waiting import wait_until
from trials.lan.pods import LanPods
from trials.lan.segments import RESERVED_MAC, RESERVED_NUMBER, Segment, empty_segment


@pytest.fixture(scope="package")
def lab() -> Iterator[Lab]:
    """Two hosts, because the tests place each pod and move it to "the other" host."""
    with contextlib.closing(Labs(sandbox.directory())) as labs:
        yield labs.lan(count=2)


@pytest.fixture(scope="package")
def cluster(lab: Lab) -> Cluster:
    return install(lab.hosts[:1], lab.hosts)


@pytest.fixture(scope="package")
def lan(lab: Lab) -> Iterator[Segment]:
    """The segment of the hosts' eth0, which has their addresses and default routes."""
    segment = Segment(lab.directory, lab.bridge, lab.prefix, "eth0")
    segment.ports = {host: host.port for host in lab.hosts}
    segment.start_dhcp({RESERVED_MAC: segment.address(RESERVED_NUMBER)})
    yield segment
    segment.stop_dhcp()


@pytest.fixture
def own_lan(lab: Lab) -> Iterator[Segment]:
    """A further segment for one test. It has no hosts and no DHCP server yet."""
    with empty_segment(lab.directory) as segment:
        yield segment


@pytest.fixture
def first(lab: Lab, cluster: Cluster) -> Host:
    """The host with the server. A test must leave it running."""
    wait_until_ready(cluster, lab.hosts[0])
    return lab.hosts[0]


@pytest.fixture
def second(lab: Lab, cluster: Cluster) -> Iterator[Host]:
    """The host that a test may leave turned off, or without its agent."""
    host = lab.hosts[1]
    wait_until_ready(cluster, host)
    yield host

    host.power_on()
    if not host.is_active("agent"):
        host.start("agent")

        # The Node may still have the status of the previous agent.
        health = f"/api/v1/nodes/{host.name}/proxy/healthz"
        wait_until(lambda: cluster.api.request("GET", health).status == 200, "the agent answers")


@pytest.fixture
def future_namespace(cluster: Cluster) -> Iterator[Namespace]:
    """A namespace that does not exist yet."""
    namespace = cluster.namespace(f"t{secrets.token_hex(3)}")
    yield namespace
    cluster.api.request("DELETE", f"/api/v1/namespaces/{namespace.name}")


@pytest.fixture
def pods(namespace: Namespace) -> LanPods:
    return LanPods(namespace)
