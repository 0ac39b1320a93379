"""`orlop rollout undo` of a Deployment of an App. The web page's "Roll back" does the same."""

import time

import pytest

from lab.app import App

PROJECT = """
x-orlop: {rollout: {observation: 1s}}
services:
  web: {image: "box:1", command: "sleep %s", restart: always, stop_grace_period: 1s}
"""


@pytest.mark.gate
def test_undo_in_app(app: App) -> None:
    """The Deployment returns to its earlier template, or the command fails and names the App."""
    namespace = app.namespace
    for seconds in (1001, 1002):
        app.write_compose(PROJECT % seconds)
        app.deploy()

    result = namespace.orlop("rollout", "undo", "deployment/web", check=False)
    if not result.ok:
        assert "app" in result.stderr.lower()
        return

    # The App's controller gets time to revert the change.
    time.sleep(10)
    template = namespace.api.get(namespace.path("deployments/web", "apps/v1"))["spec"]["template"]
    assert "1001" in template["spec"]["containers"][0]["args"]
