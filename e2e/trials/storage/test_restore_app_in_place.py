"""A bad release has damaged a database and its uploads, while both services keep writing.

A restore that finds a volume in use must not skip it (velero #10550), and nobody should have to
scale workloads down by hand (longhorn #2429).
"""

import re

from lab.app import App
from trials.storage.backups import Backups

PROJECT = """
services:
  db:
    image: box:1
    restart: always
    # Writes rows all the time, and records a graceful stop.
    command: &writer
      - sh
      - -c
      - trap 'echo >/data/stopped; exit' TERM; while :; do echo row >>/data/log; sleep 0.1; done
    volumes: ["rows:/data"]
  web:
    image: box:1
    restart: always
    command: *writer
    volumes: [/data]
    environment: {RELEASE: "%s"}
  migrate:
    image: box:1
    command: [sh, -c, "echo run >>/data/migrations"]
    volumes: ["rows:/data"]
  idle:
    image: box:1
    restart: always
    stop_grace_period: 1s
    command: [sleep, infinity]
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes: {rows: {}}
"""
WRITERS = ("db", "web")


def deploy(app: App, release: str) -> None:
    app.write_compose(PROJECT % release)
    app.deploy()


def states(app: App) -> list[str]:
    return [app.shell(service, "cat /data/state") for service in WRITERS]


def set_states(app: App, state: str) -> None:
    for service in WRITERS:
        app.shell(service, f"echo {state} >/data/state; rm -f /data/stopped; sync -f /data")


def test_restore_app_in_place(app: App, backups: Backups) -> None:
    """An App's claims are restored together, the plan names the release, and undoing works."""
    deploy(app, "good")
    set_states(app, "saved")
    backups.create()
    deploy(app, "bad")
    set_states(app, "damaged")

    restore = backups.restore_data.bind(f"app/{app.name}", "-n", app.name)
    plan = restore("--dry-run", "-o", "json").json()
    assert len(plan["interruptions"]) == 2
    assert len(plan["dataLoss"]) == 2
    assert "--to-revision 1" in " ".join(plan["warnings"])
    assert states(app) == ["damaged", "damaged"]

    restored = restore()
    assert states(app) == ["saved", "saved"]

    # The restore has migrated the restored data once.
    assert app.shell("db", "cat /data/migrations").split() == ["run", "run"]

    undo = re.search(r"`orlop (volume recover [^`]*)`", restored.output)
    assert undo, restored
    app.cluster.orlop(*undo[1].split())
    assert states(app) == ["damaged", "damaged"]
    assert app.shell("db", "ls /data/stopped") == "/data/stopped"
