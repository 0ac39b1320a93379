"""Services without `restart` whose programs exit with 0, by themselves or at a signal."""

from pathlib import Path

import pytest

from lab.api import Object
from lab.app import App
from lab.local_cluster import LocalClusters
from lab.waiting import assert_becomes, assert_stays
from trials.apps.services import assert_prints, is_running
from trials.images.builds import create_project

# Runs until a file tells it to exit, and also exits with 0 at its stop signal.
UNTIL_TOLD = """
x-program: &program
  image: box:1
  command: [sh, -c, "trap 'exit 0' TERM; until [ -e /tmp/exit ]; do sleep 0.3; done"]
"""
SEEDED = """
services:
  seed: {image: "box:1", command: [sh, -c, "echo row | tee -a /data/rows"], volumes: ["data:/data"]}
  worker: {<<: *program, depends_on: [seed], volumes: ["data:/data"]}
volumes: {data: {}}
"""
REPLICATED = """
services:
  plain: {<<: *program, scale: 2}
  stateful: {<<: *program, scale: 2, volumes: [/state]}
  global: {<<: *program, deploy: {mode: global}}
"""
SERVER = """
services:
  web:
    image: box:1
    command: [sh, -c, "httpd -p 8000; until [ -e /tmp/exit ]; do sleep 0.3; done"]
    stop_grace_period: 1s
    %s
"""


def exited_services(app: App) -> set[str]:
    status = app.cluster.api.get(app.namespace.path(f"apps/{app.name}", "orlop.dev/v1"))["status"]
    return set(status["revisions"][-1].get("exited", []))


def problems(app: App) -> list[Object]:
    sections = app.cluster.status("-n", app.name)["sections"]
    findings = [entry for name in ("apps", "services") for entry in sections[name]["findings"]]
    return [entry for entry in findings if entry["health"] == "problem"]


def pods_in_phase(app: App, service: str, phase: str) -> list[str]:
    pods = app.pods(service)
    return [pod["metadata"]["name"] for pod in pods if pod["status"]["phase"] == phase]


def tell_to_exit(app: App, pod: str) -> None:
    # The container can end before the command has reported its status.
    app.namespace.exec(pod, "touch /tmp/exit", check=False)


def test_exited_service_starts_only_on_request(app: App) -> None:
    """Neither the loss of its pod nor a restart of another service starts an exited service."""
    app.write_compose(UNTIL_TOLD + SEEDED)
    app.deploy()
    assert_becomes(lambda: exited_services(app), {"seed"})
    assert "row" in app.compose("logs", "seed").stdout
    assert problems(app) == []

    app.namespace.orlop("delete", "pod", *app.pod_names("seed"))
    app.compose("restart", "worker")
    assert "Exited (0)" in app.compose("ps", "-a", "seed").stdout
    assert_prints(app, "worker", "cat /data/rows", "row")

    assert "start Deployment/seed, which has exited" in app.deploy().output
    assert_prints(app, "worker", "cat /data/rows", "row row")
    app.compose("restart", "seed")
    assert_prints(app, "worker", "cat /data/rows", "row row row")

    # The restart policy of a service does not apply to a one-off container.
    assert app.compose("run", "--rm", "-T", "seed", "sh", "-c", "exit 3", check=False).status == 3


def test_replicas_exit_one_by_one(app: App) -> None:
    """No kind of workload replaces an exited replica, and a deployment starts all replicas."""
    app.write_compose(UNTIL_TOLD + REPLICATED)
    app.deploy()
    services = ("plain", "stateful", "global")

    def count(phase: str) -> list[int]:
        return [len(pods_in_phase(app, service, phase)) for service in services]

    replicas = count("Running")
    for service in services:
        tell_to_exit(app, app.pod_names(service)[0])
    assert_becomes(lambda: count("Succeeded"), [1, 1, 1])
    assert_stays(lambda: count("Running"), [number - 1 for number in replicas], seconds=3)
    assert problems(app) == []
    app.deploy()
    assert_becomes(lambda: count("Running"), replicas)

    for service in services:
        for pod in pods_in_phase(app, service, "Running"):
            tell_to_exit(app, pod)
    assert_becomes(lambda: exited_services(app), set(services))
    assert_becomes(lambda: problems(app), [])
    app.deploy()
    assert_becomes(lambda: count("Running"), replicas)


@pytest.mark.parametrize("entrance", ["route", "port"])
def test_exited_backend_is_a_problem(app: App, entrance: str) -> None:
    """A route or a published port needs its service, and the advised command starts it."""
    if entrance == "route":
        app.write_compose(SERVER % "expose: [8000]")
        app.deploy("--host", app.host)
    else:
        app.write_compose(SERVER % 'ports: ["18075:8000"]')
        app.deploy()

    tell_to_exit(app, app.pod_names("web")[0])
    assert_becomes(lambda: exited_services(app), {"web"})
    assert_becomes(lambda: problems(app) != [], True)

    command = f"compose -p {app.name} -n {app.name} restart web"
    assert command in app.namespace.orlop("why", f"app/{app.name}", check=False).output
    app.orlop(*command.split())
    assert is_running(app, "web")


def test_stop_of_the_node_is_no_exit(clusters: LocalClusters, work: Path) -> None:
    """A worker that exits with 0 when its node stops returns, unlike a service that had exited."""
    # Pods do not move here, so one node is enough.
    cluster = clusters.start(nodes=1)
    app = create_project(cluster, work)
    app.write_compose(UNTIL_TOLD + SEEDED)
    app.deploy()
    assert_becomes(lambda: exited_services(app), {"seed"})

    cluster.stop()
    cluster.start()

    assert_becomes(lambda: app.shell("worker", "cat /data/rows"), "row", 60)
    assert exited_services(app) == {"seed"}
