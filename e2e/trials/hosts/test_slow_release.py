"""A fault of a host is not the fault of a release."""

from pathlib import Path

import pytest

from lab import faults
from lab.app import App
from lab.hosts import Host, Labs
from lab.installation import install
from lab.traffic import Response, http_get
from lab.waiting import assert_stays, wait_until
from trials.apps.load import Load
from trials.hosts.laptop import wait_for_answer
from trials.hosts.websites import CONTAINER, web_server_image

pytestmark = pytest.mark.needs("cc")

DEADLINE_SECONDS = 30


def write_project(app: App, version: int, observation: int = 1) -> None:
    """Writes a project with a short deadline, whose service starts in 4 seconds."""
    app.write_compose(f"""
        x-orlop:
          rollout:
            observation: {observation}s
            progressDeadline: {DEADLINE_SECONDS}s
        services:
          web:
            image: {CONTAINER["image"]}
            environment: [VERSION={version}, START_SECONDS=4]
            volumes: [uploads:/uploads]
            x-orlop:
              host: {app.host}
              port: 8080
        volumes:
          uploads:
    """)


def deploy_first_release(server: Host, host: Host, work: Path) -> App:
    """Starts a cluster with a gateway on both hosts, and the service on `host`."""
    cluster = install([server], [server, host])
    cluster.kubectl("cordon", server.name)
    app = App(cluster.create_namespace("shop"), work)
    app.load_image(web_server_image())
    write_project(app, version=1)
    app.deploy()
    return app


def phase(app: App) -> str:
    return app.namespace.kubectl("get", "app", app.name, "-o", "json").json()["status"]["phase"]


@pytest.mark.timed
def test_slow_release(labs: Labs, work: Path) -> None:
    """A sound release is not rolled back because the agent of its node stalls past the deadline."""
    server, host = labs.lan(2).hosts
    app = deploy_first_release(server, host, work)
    (previous,) = app.pods("web")

    def address_of_next_pod() -> str | None:
        for pod in app.pods("web"):
            is_next = pod["metadata"]["uid"] != previous["metadata"]["uid"]
            if is_next and pod["status"].get("phase") == "Running":
                return pod["status"]["podIP"]
        return None

    write_project(app, version=2)
    with app.deploy.start() as release:
        address = wait_until(address_of_next_pod, "the next pod runs", interval=0.2)
        with faults.stalled(host, "agent", restart=False):
            wait_for_answer(host, f"http://{address}:8080/")
            assert_stays(lambda: phase(app), "Progressing", DEADLINE_SECONDS + 5)

        result = release.wait(check=False)
    assert result.ok, result.output
    assert f"waiting for node {host.name}" in result.output


@pytest.mark.timed
def test_host_cut_off_during_observation(labs: Labs, work: Path) -> None:
    """The requests that fail while the host of a service is cut off do not fail its release."""
    server, host = labs.lan(2).hosts
    app = deploy_first_release(server, host, work)

    def visit(_number: int) -> Response:
        return http_get(server.public_address, host=app.host, timeout=40)

    write_project(app, version=2, observation=25)
    with app.deploy.start() as release:
        release.wait_for_output("Observing it")
        with Load(visit, rate=5) as visitors, faults.cut_off(host):
            assert_stays(lambda: phase(app), "Observing", 40)
        result = release.wait(check=False)

    assert sum(visitors.failures.values()) >= 10
    assert result.ok, result.output
    assert f"waiting for node {host.name}" in result.output
