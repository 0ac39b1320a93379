"""An App from the time when Orlop inferred roles goes through an upgrade of its cluster."""

from pathlib import Path

import pytest

from lab import images, needs
from lab.api import condition
from lab.app import App
from lab.commands import run
from lab.hosts import Lab, Labs
from lab.installation import install
from lab.waiting import ticks, wait_until

# Each service met one of the inferences. `worker` became a Job at once, and `seed` after its exit.
# /kafka/logs counted as scratch space, and ./config was filled from an image.
PROJECT = """
x-orlop: {rollout: {observation: 1s}}
x-box: &box {image: "box:1", init: true}
services:
  queue: {<<: *box, restart: always, volumes: ["queue:/data", /anonymous]}
  kafka: {<<: *box, restart: always, volumes: [/kafka/logs]}
  worker: {<<: *box, volumes: [/state]}
  seed: {<<: *box, command: "true"}
  migrate: {<<: *box, command: "true"}
  web:
    <<: *box
    restart: always
    environment: {RELEASE: "%(release)s"}
    volumes: ["./config:/config"]
    depends_on:
      seed: {condition: service_started}
      migrate: {condition: service_completed_successfully}
volumes: {queue: {}}
"""
# Files that the services write. Like RabbitMQ, `queue` names a file after its host.
FILES = [
    ("queue", "/data/$(hostname)"),
    ("queue", "/anonymous/rows"),
    ("kafka", "/kafka/logs/rows"),
    ("worker", "/state/rows"),
    ("web", "/config/passwords"),
    ("web", "/config/state"),
]


def upgrade(lab: Lab) -> None:
    """Restarts the server and the agents with the binary under test."""
    server = lab.hosts[0]
    for host in lab.hosts:
        host.install(needs.orlop_binary())
        host.crash("agent")
    server.crash("server")

    for host in lab.hosts:
        host.start_again()
    wait_until(lambda: server.log("server").count("is ready at") > 1, "it serves", timeout=120)


def container_ids(app: App) -> set[str]:
    pods = app.namespace.pods()
    statuses = [status for pod in pods for status in pod["status"].get("containerStatuses", [])]
    return {status["containerID"] for status in statuses if "running" in status["state"]}


def assert_has_data(app: App) -> None:
    for service, path in FILES:
        assert app.shell(service, f"cat {path}") == "orders", f"{service} lost {path}"


@pytest.mark.needs("clients/prepare-earlier-orlop")
def test_upgrade(labs: Labs, tmp_path: Path) -> None:
    """The upgrade restarts nothing. Later deployments need no confirmation, and keep all data."""
    earlier = needs.clients_directory() / "earlier-orlop/orlop"
    lab = labs.lan()
    for host in lab.hosts:
        host.install(earlier)
    cluster = install(lab.hosts[:1], lab.hosts)

    app = App(cluster.create_namespace(), tmp_path)
    app.load_image(images.busybox())
    app.write("config/settings", "first")
    app.write("config/state", "empty")
    app.write_compose(PROJECT % {"release": 1})
    run(earlier, "deploy", "--kubeconfig", cluster.kubeconfig, cwd=app.folder, timeout=300)
    for service, path in FILES:
        app.exec(service, f"echo orders > {path}")
    running = container_ids(app)

    upgrade(lab)
    for _ in ticks(30, interval=3):
        assert container_ids(app) == running
    assert (
        condition(app.namespace.orlop("get", f"app/{app.name}", "-ojson").json(), "Ready") == "True"
    )
    assert_has_data(app)

    app.write_compose(PROJECT % {"release": 2})
    app.deploy(timeout=300)
    assert app.shell("web", "echo $RELEASE") == "2"
    assert_has_data(app)

    app.write("config/settings", "second")
    app.deploy(timeout=300)
    app.compose("restart", "queue", "worker", timeout=300)
    assert app.shell("web", "cat /config/settings") == "second"
    assert_has_data(app)
