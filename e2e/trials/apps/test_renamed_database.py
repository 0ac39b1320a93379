"""Two PostgreSQL servers in two containers ignore each other's lock file, and destroy the data."""

import time
from pathlib import Path

from lab import images
from lab.app import App
from trials.apps.programs import program_layer

PROJECT = """
services:
  %(service)s: {image: "db:1", restart: always, volumes: ["%(node_path)s:/data"]}
"""

# The database writes its host name five times a second, and takes five seconds to shut down.
DATABASE = """#!/bin/sh
name=$(hostname)
trap 'for _ in 1 2 3 4 5; do sleep 1; echo $name >> /data/writers; done; exit 0' TERM
while :; do echo $name >> /data/writers; sleep 0.2; done
"""


def test_renamed_database(app: App, work: Path) -> None:
    """A renamed database never runs twice, also if its data is in a path of the node."""
    app.load_image(images.busybox("db:1", program_layer("db", DATABASE), Cmd=["db"]))

    host_names = []
    for service in "db", "postgres":
        app.write_compose(PROJECT % {"service": service, "node_path": work / "pgdata"})
        app.deploy("--yes")
        host_names.append(app.exec(service, "hostname").stdout.strip())

    # If the first database were still shutting down, both would write during this time.
    time.sleep(6)
    assert app.shell("postgres", "uniq /data/writers").split() == host_names
