"""A fault of a host is not the fault of a release."""

import time
from pathlib import Path

import pytest

from lab import faults
from lab.app import App
from lab.waiting import wait_until
from trials.hosts.laptop import wait_for_answer
from trials.hosts.servers import SERVER_NEEDS, Servers
from trials.hosts.websites import CONTAINER, web_server_image

pytestmark = pytest.mark.needs(*SERVER_NEEDS)


def write_project(app: App, version: int) -> None:
    """Writes a project with the default deadline, whose service starts in 2 seconds."""
    app.write_compose(f"""
        x-orlop:
          rollout:
            observation: 1s
        services:
          web:
            image: {CONTAINER["image"]}
            environment: [VERSION={version}, START_SECONDS=2]
            volumes: [uploads:/uploads]
            x-orlop:
              host: {app.host}
              port: 8080
        volumes:
          uploads:
    """)


@pytest.mark.timed
def test_slow_release(servers: Servers, work: Path) -> None:
    """A sound release is not rolled back because the agent of its node stalls for 20 seconds."""
    app = App(servers.namespace, work)
    app.load_image(web_server_image())
    write_project(app, version=1)
    app.deploy()

    (previous,) = app.pods("web")
    host = servers.lab[previous["spec"]["nodeName"]]
    app = App(servers.via[servers.lab.others(host)[0]], work)

    def address_of_next_pod() -> str | None:
        for pod in app.pods("web"):
            is_next = pod["metadata"]["uid"] != previous["metadata"]["uid"]
            if is_next and pod["status"].get("phase") == "Running":
                return pod["status"]["podIP"]
        return None

    write_project(app, version=2)
    with app.deploy.start() as release:
        address = wait_until(address_of_next_pod, "the next pod runs", interval=0.2)
        with faults.stalled(host, "agent"):
            time.sleep(4)
            wait_for_answer(host, f"http://{address}:8080/")
            time.sleep(16)

        result = release.wait(check=False)
    assert result.ok, result.output
