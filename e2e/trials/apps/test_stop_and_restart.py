"""Maintenance by hand: the database is stopped and restarted, and a one-shot service runs again."""

import re

from lab.app import App
from lab.waiting import assert_becomes

PROJECT = """
services:
  db: {image: "box:1", restart: always, stop_grace_period: 1s, volumes: ["data:/data"]}
  seed:
    image: box:1
    command: sh -c "echo run >>/data/runs"
    volumes: [data:/data]
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    depends_on:
      db: {condition: service_started}
      seed: {condition: service_completed_successfully}
  worker: {image: "box:1", command: sleep 1000, stop_grace_period: 1s}
volumes: {data: }
"""


def phases(app: App, *services: str) -> set[str]:
    """Returns the phases of the pods of these services, including pods that are being deleted."""
    return {
        pod["status"]["phase"]
        for pod in app.cluster.api.items(app.namespace.path("pods"))
        if pod["metadata"]["name"].split("-")[0] in services
    }


def test_stop_and_restart(app: App) -> None:
    """`stop`, `start` and `restart` affect the named services. `up` only starts what is stopped."""
    app.write_compose(PROJECT)
    app.deploy()
    web_pods = app.pod_names("web")

    # The agent reports that a pod has ended, and deletes the pod a moment later.
    app.compose("stop", "db", "worker")
    assert phases(app, "db", "worker") <= {"Succeeded", "Failed"}
    assert_becomes(lambda: phases(app, "db", "worker"), set(), 10)
    assert "Stopped" in app.compose("ps", "-a", "db").output
    assert re.search(rf"{app.name} .*exited\(3\)", app.compose("ls").output)

    app.compose("start", "worker")
    assert app.pod_names("worker") != []
    assert app.pod_names("db") == []

    app.compose("up", "-d")
    [started] = app.pod_names("db")
    app.compose("restart", "db", "seed")
    [restarted] = app.pod_names("db")
    assert restarted != started

    app.compose("up", "-d")
    assert app.pod_names("db") == [restarted]
    assert app.pod_names("web") == web_pods
    assert app.shell("db", "cat /data/runs").split() == ["run", "run"]
