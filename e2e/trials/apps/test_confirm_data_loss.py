"""A volume is renamed by mistake, so that the database starts empty (coolify#8816)."""

import os
import pty

import pytest

from lab.app import App
from lab.waiting import assert_becomes, scaled
from trials.apps.releases import rollout

PROJECT = """
services:
  db: {build: ., restart: always, stop_grace_period: 1s, volumes: ["%(volume)s:/data"]}
volumes: {%(volume)s: {}}
"""


def claim_names(app: App) -> list[str]:
    claims = app.cluster.api.items(app.namespace.path("persistentvolumeclaims"))
    return sorted(claim["metadata"]["name"] for claim in claims)


@pytest.mark.gate
def test_confirm_data_loss(app: App) -> None:
    """Leaving a volume behind needs a confirmation or --yes, also with --watch and for an undo."""
    app.write_compose(PROJECT % {"volume": "first"})
    app.write("Dockerfile", "FROM box:1\n")
    app.deploy()

    # A dry run needs no confirmation.
    app.write_compose(PROJECT % {"volume": "second"})
    app.write("Dockerfile", "FROM box:1\nENV RELEASE=2\n")
    app.deploy("--dry-run")

    # The refusal comes before the builds.
    result = app.deploy(check=False)
    assert result.status == 1
    assert "--yes" in result.output
    assert "Building" not in result.output
    assert claim_names(app) == ["first"]

    keyboard, terminal = pty.openpty()
    watch = app.deploy.popen("--watch", "--progress=quiet", stdin=terminal, stderr=terminal)
    try:
        os.write(keyboard, b"y\n")
        assert_becomes(lambda: claim_names(app), ["first", "second"])
    finally:
        watch.terminate()
        watch.wait(scaled(60))
        os.close(keyboard)
        os.close(terminal)

    result = rollout(app, "undo", check=False)
    assert result.status == 1
    assert "data loss" in result.output
    rollout(app, "undo", "--yes")
