"""A project that ran under Docker has more than 1 GiB in ./data."""

import os

from lab.app import App

PROJECT = """
services:
  app: {image: "box:1", restart: always, init: true, volumes: ["./data:/data"]}
"""


def test_large_data_directory(app: App) -> None:
    """A directory with data is not refused for its size."""
    # A sparse file keeps the test short.
    os.truncate(app.write("data/table", ""), 1100 * 2**20)
    app.write_compose(PROJECT)

    result = app.deploy("--dry-run", check=False)
    assert result.ok, result
