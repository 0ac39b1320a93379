"""`compose down -v` is a habit from development. Here it acts on the current context's cluster."""

import pytest

from lab.app import App

PROJECT = """
services:
  db: {image: "box:1", init: true, command: sleep 3600, volumes: ["data:/data"]}
volumes: {data: {}}
"""


@pytest.mark.xfail(
    raises=AssertionError,
    reason="`compose down` lacks the confirmation that `deploy` has for data loss",
)
def test_down_volumes_unasked(app: App) -> None:
    """Like a deployment that loses data, `compose down --volumes` needs a confirmation or --yes."""
    app.write_compose(PROJECT)
    app.deploy()

    result = app.compose("down", "-v", check=False)
    assert not result.ok
    assert "--yes" in result.output
