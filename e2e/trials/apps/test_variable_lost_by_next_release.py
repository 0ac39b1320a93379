"""A leaked key is replaced. While that change is being observed, a broken release follows."""

from lab.app import App
from lab.waiting import wait_until
from trials.apps.releases import deploy_until_rolled_back, revisions

PROJECT = """
x-orlop: {rollout: {observation: 30s, progressDeadline: 120s}}
services:
  web:
    image: box:1
    init: true
    restart: always
    command: "%(command)s"
    environment: {KEY: "${KEY:-leaked}"}
"""


def test_variable_lost_by_next_release(app: App) -> None:
    """A variable that worked is still set after an unrelated release failed and was corrected."""
    app.write_compose(PROJECT % {"command": "sleep 3600"})
    app.deploy()
    app.orlop("env", "set", "KEY=replaced", "--wait=ready")

    app.write_compose(PROJECT % {"command": "false"})
    deploy_until_rolled_back(app)
    assert app.exec("web", "echo $KEY").stdout.strip() == "replaced"

    app.write_compose(PROJECT % {"command": "sleep 3601"})
    app.deploy("--wait=ready")
    assert app.exec("web", "echo $KEY").output == "replaced"


def test_variable_that_was_not_ready_yet(app: App) -> None:
    """A change outlasts the release that interrupted it, but not its own failure."""
    project = """
        services:
          web:
            image: box:1
            init: true
            restart: always
            command: [sh, -c, "[ $$MODE != broken ] && exec %s"]
            environment: {KEY: "${KEY:-leaked}", MODE: "${MODE:-good}"}
            healthcheck: {test: "%s", interval: 1s}
    """
    app.write_compose(project % ("sleep 3600", "[ $$KEY = leaked ]"))
    app.deploy()
    app.orlop("env", "set", "KEY=replaced", "--wait=none")
    wait_until(lambda: len(revisions(app)) == 2, "the change is being rolled out")

    app.write_compose(project % ("false", "false"))
    deploy_until_rolled_back(app)
    assert "staged" in app.orlop("env", "list").stdout
    assert not app.orlop("env", "set", "MODE=broken", check=False).ok

    app.write_compose(project % ("sleep 3600", "true"))
    app.deploy()
    assert app.exec("web", "echo $KEY $MODE").output == "replaced good"
