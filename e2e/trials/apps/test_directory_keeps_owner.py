"""A project ran under Docker. Its ./data belongs to the user of the image, as with Synapse."""

import os

from lab.app import App

PROJECT = """
services:
  app: {image: "box:1", restart: always, init: true, user: "991:991", volumes: ["./data:/data"]}
"""


def test_directory_keeps_owner(app: App) -> None:
    """A service can write to the files of a relative directory that belong to its user."""
    rows = app.write("data/rows", "old\n", 0o600)
    for path in rows, rows.parent:
        os.chown(path, 991, 991)
    app.write_compose(PROJECT)
    app.deploy("--yes")

    result = app.exec("app", "echo new >> /data/rows && cat /data/rows || ls -ln /data/rows")
    assert result.output == "old\nnew"
