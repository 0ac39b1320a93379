"""Cleaning up images broke rollbacks in Kamal (basecamp/kamal#270).

Here a release has a built image and a mounted file, which is stored as an image too.
"""

from lab.app import App
from trials.apps.releases import undo
from trials.apps.services import assert_prints

PROJECT = """
services:
  web:
    build: .
    restart: always
    stop_grace_period: 1s
    healthcheck: {test: "true", interval: 1s}
    volumes: ["./app.conf:/app.conf:ro"]
"""


def test_undo_after_prune(app: App) -> None:
    """After `image prune --all`, an undo and the next deployment have their code and their file."""
    prune = app.orlop.bind("image", "prune", "--all", "--force", "-n", app.name)
    app.write_compose(PROJECT)
    app.write("Dockerfile", "FROM box:1\nCOPY code /code\n")
    for release in 1, 2:
        app.write("code", f"code-{release}\n")
        app.write("app.conf", f"conf-{release}\n")
        app.deploy()

    prune()
    undo(app)
    assert_prints(app, "web", "cat /code /app.conf", "code-1 conf-1")

    prune()
    app.deploy()
    assert_prints(app, "web", "cat /code /app.conf", "code-2 conf-2")
