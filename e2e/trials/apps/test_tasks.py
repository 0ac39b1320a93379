"""When a declared task runs, and when it holds up a release."""

from lab.app import App
from lab.waiting import wait_until

PROJECT = """
services:
  migrate:
    image: box:1
    restart: on-failure
    command: [sh, -c, "%(check)s && echo run >>/data/runs"]
    volumes: [data:/data]
  web:
    image: box:1
    stop_grace_period: 1s
    environment: {RELEASE: "%(release)d", WORD: "${WORD:-none}"}
    volumes: [data:/data]
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes: {data: {}}
"""


def runs(app: App) -> int:
    return app.exec("web", "cat /data/runs").stdout.count("run")


def test_task_runs_with_each_change(app: App) -> None:
    """A change of another service or of a variable runs a task. A restart does not."""
    app.write_compose(PROJECT % {"check": "true", "release": 1})
    app.deploy()

    app.write_compose(PROJECT % {"check": "true", "release": 2})
    assert "run Job/migrate\n" in app.deploy().output
    assert runs(app) == 2

    app.orlop("env", "set", "WORD=hello")
    assert runs(app) == 3

    app.compose("restart", "web")
    app.deploy()
    assert runs(app) == 3


def test_failing_task_does_not_block_its_fix(app: App) -> None:
    """A task in its backoff is replaced without --stop-jobs."""
    app.write_compose(PROJECT % {"check": "false", "release": 1})
    app.deploy("--wait=none")
    wait_until(lambda: "Restarting" in app.compose("ps").stdout, "the task has failed")

    app.write_compose(PROJECT % {"check": "true", "release": 1})
    app.deploy()

    assert runs(app) == 1
