"""Each stack gives the same answers and keeps the same data under Orlop as under Docker."""

import contextlib
import logging
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import docker, sandbox
from lab.alerts import AlertReceiver
from lab.cluster import Cluster
from lab.hosts import Lab, Labs
from lab.installation import install
from lab.waiting import scaled
from stacks import reference, steps
from stacks.clients.caddy import Caddy
from stacks.clients.celery import Celery
from stacks.clients.etcd import Etcd
from stacks.clients.gitea import Gitea
from stacks.clients.mongodb import MongoDb
from stacks.clients.mosquitto import Mosquitto
from stacks.clients.openldap import OpenLdap
from stacks.clients.postgres import Postgres
from stacks.clients.prometheus import Prometheus
from stacks.clients.redis import Redis
from stacks.clients.synapse import Synapse
from stacks.clients.wordpress import WordPress
from stacks.engines import RELEASE_TIMEOUT, DockerProject, OrlopProject
from stacks.hub import Hub
from stacks.stack import Edit, Stack

# From cheap to expensive.
STACKS = (
    *(Prometheus, Caddy, OpenLdap, Etcd, Redis, Postgres),
    *(WordPress, Mosquitto, MongoDb, Synapse, Gitea, Celery),
)

pytestmark = [
    pytest.mark.needs(*docker.NEEDS, "clients/prepare-stacks", "git", "ssh"),
    pytest.mark.timeout(3600),
]
for_each_stack = pytest.mark.parametrize("kind", STACKS, ids=lambda kind: kind.name)
log = logging.getLogger(__name__)


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    """Two hosts for Orlop and a host for Docker. A third node would only unpack more images."""
    with contextlib.closing(Labs(sandbox.directory())) as labs:
        lab = labs.lan(3)
        with Hub(lab) as hub, pytest.MonkeyPatch.context() as patch:
            patch.setenv("SSL_CERT_FILE", str(hub.certificate))
            yield lab


@pytest.fixture(scope="module")
def engine(lab: Lab) -> docker.Engine:
    return docker.start(lab["host-3"])


@pytest.fixture(scope="module")
def nodes(lab: Lab) -> Cluster:
    return install([lab["host-1"]], [lab["host-2"]], ["--enable-agent"])


@pytest.fixture(scope="module")
def alerts(lab: Lab, nodes: Cluster) -> Iterator[AlertReceiver]:
    with AlertReceiver(lab.test_address) as receiver:
        receiver.subscribe(nodes)
        yield receiver


@pytest.fixture
def project(
    kind: type[Stack], nodes: Cluster, engine: docker.Engine, work: Path
) -> Iterator[OrlopProject]:
    project = OrlopProject(nodes, engine, kind.check_out(work))
    yield project

    DockerProject(engine, project.folder).remove()
    nodes.orlop("uncordon", *nodes.node_addresses())
    project.remove()


def problems(cluster: Cluster) -> list[object]:
    """Returns the problems of `orlop status`, and its warnings about the ports of services."""
    found: list[object] = []
    for name, section in cluster.status()["sections"].items():
        for finding in section.get("findings", []):
            log.info("status of %s: %s", name, finding)
            is_problem = finding["health"] in ("problem", "unknown")
            if is_problem or (name, finding["health"]) == ("services", "warning"):
                found.append(finding)
    return found


@for_each_stack
def test_docker(kind: type[Stack], engine: docker.Engine, work: Path) -> None:
    """If this test fails, the fault is in the stack and not in Orlop."""
    reference.observe(kind, engine, work)


@for_each_stack
def test_orlop(
    kind: type[Stack],
    engine: docker.Engine,
    project: OrlopProject,
    alerts: AlertReceiver,
    work: Path,
    subtests: pytest.Subtests,
) -> None:
    under_docker = reference.observe(kind, engine, work)
    stack = kind(project)
    records: list[str] = []
    alerts.requests.clear()

    def check(step: str, is_sound: bool = True) -> None:
        observed = stack.visit(step)
        log.info("%s under Orlop, %s: %s", kind.name, step, observed)
        with subtests.test(step):
            # These are also Docker's records, apart from `reference.LOST_BY_DOCKER`.
            assert observed.records == sorted(records)
            assert observed.answers == reference.expected_answers(under_docker, step)
        records[:] = [*observed.records, step]

        if is_sound:
            with subtests.test(f"health after {step}"):
                assert problems(project.cluster) == []
                assert not alerts.firing(), "\n".join(alerts.firing())
        alerts.requests.clear()

    for step, perform in steps.COMMON.items():
        perform(stack)
        check(step)

    steps.fail_release(stack, project)
    check("failed-release", is_sound=False)
    steps.repair(stack, project)
    alerts.requests.clear()
    check("repair")

    node = steps.node_to_drain(project)
    flags = ["--ignore-daemonsets", "--delete-emptydir-data"]
    project.program("drain", node, *flags, timeout=RELEASE_TIMEOUT)
    if kind.needs_privileges:
        # A service with a path of the host waits for its node.
        project.program("uncordon", node)
    check("drain")
    project.program("uncordon", node)

    steps.restore(stack, project)
    check("restore")

    steps.move_out(stack, project, DockerProject(engine, project.folder))
    check("move-out")
    steps.move_in(stack, project)
    check("move-in")


@pytest.mark.parametrize("kind", [Synapse], ids=["synapse"])
def test_way_back_from_a_migration(kind: type[Stack], project: OrlopProject) -> None:
    """The earlier Synapse cannot read the database that the later Synapse has migrated."""
    stack = kind(project)
    steps.start(stack)
    before = stack.visit("start")
    kind.image.apply(project.folder)
    Edit("    ports:", "    healthcheck: {test: 'false'}\n    ports:").apply(project.folder)
    project.set_rollout(progressDeadline=f"{scaled(60):g}s")

    failed = project.deploy(check=False, timeout=RELEASE_TIMEOUT)

    assert failed.status == 1, failed
    ask_version = "curl -fsS localhost:8008/_synapse/admin/v1/server_version"
    assert "1.163" in stack.patiently(lambda: project.shell("synapse", ask_version))
    advice = re.search(r"orlop (rollout undo .*?--with-data)", failed.output)
    assert advice, failed

    project.program(*advice[1].split(), "--yes", timeout=RELEASE_TIMEOUT)

    after = stack.visit("way-back")
    assert (after.records, after.answers) == (["start"], before.answers)
