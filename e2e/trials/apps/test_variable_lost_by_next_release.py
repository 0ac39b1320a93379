"""A leaked key is replaced. While that change is being observed, a broken release follows."""

import pytest

from lab.app import App
from trials.apps.releases import deploy_until_rolled_back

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


@pytest.mark.xfail(
    raises=AssertionError,
    reason="variables are part of a revision, so the rollback of a later release drops them",
)
def test_variable_lost_by_next_release(app: App) -> None:
    """A variable that worked is still set after an unrelated release failed and was corrected."""
    app.write_compose(PROJECT % {"command": "sleep 3600"})
    app.deploy()
    app.orlop("env", "set", "KEY=replaced", "--wait=ready")

    app.write_compose(PROJECT % {"command": "false"})
    deploy_until_rolled_back(app)

    app.write_compose(PROJECT % {"command": "sleep 3601"})
    app.deploy("--wait=ready")
    assert app.exec("web", "echo $KEY").output == "replaced"
