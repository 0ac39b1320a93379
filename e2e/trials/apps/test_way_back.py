"""A new image converts its volumes and then fails. The old image refuses the converted files."""

import os
import pty
import re
import shlex
from pathlib import Path

from lab import images
from lab.app import App
from lab.local_cluster import LocalClusters
from lab.waiting import assert_becomes, scaled
from trials.apps.programs import program_layer
from trials.apps.releases import revisions, rollout
from trials.replicas.claims import Claim
from trials.security.tenants import create_tenant

# Each start is recorded in a volume, so a start on the other image's data leaves a trace.
PROGRAM = """#!/bin/sh
echo $VERSION >> /data/starts
[ $(cat /media/schema 2>/dev/null || echo 0) -le $VERSION ] || exit 1
echo $VERSION > /media/schema
[ $VERSION = 1 ] || [ -n "$WORKS" ] || exit 1
touch /ready
exec sleep 3600
"""
PROJECT = """
x-orlop: {rollout: {observation: 1s}}
services:
  app:
    image: app:%(version)d
    restart: always
    init: true
    environment: {WORKS: "%(works)s"}
    healthcheck: {test: "test -e /ready", interval: 1s}
    volumes: [data:/data, media:/media]
  proxy: {image: "box:1", restart: always, init: true, volumes: ["media:/media:ro"]}
  db: {image: "box:1", restart: always, init: true, volumes: [tables:/tables]}
volumes: {data: {}, media: {}, tables: {}}
"""


def prepare_release(app: App, version: int, works: str = "") -> None:
    variables = ["PATH=/bin", f"VERSION={version}"]
    program = program_layer("app", PROGRAM)
    app.load_image(images.busybox(f"app:{version}", program, Env=variables, Cmd=["app"]))
    app.write_compose(PROJECT % {"version": version, "works": works})


def deploy_first_release(app: App) -> None:
    prepare_release(app, 1)
    app.deploy()
    app.exec("app", "echo before > /data/record")


def assert_first_release_has_its_data(app: App) -> None:
    script = "echo $VERSION; sort -u /data/starts; cat /data/record"
    assert app.exec("app", script).stdout.split() == ["1", "1", "before"]
    assert_becomes(lambda: app.shell("proxy", "cat /media/schema"), "1")


def snapshot_state(app: App, claim: str) -> list[str]:
    found = app.cluster.api.get(app.namespace.path(f"persistentvolumeclaims/{claim}"))
    conditions = found["status"].get("conditions", [])
    return [each["reason"] for each in conditions if each["type"] == "ReleaseSnapshot"]


def test_way_back_after_two_broken_releases(app: App) -> None:
    """A user with the role `edit` returns to the last good data, also if the command is killed."""
    editor = App(create_tenant(app.namespace, "edit"), app.folder.parent)
    deploy_first_release(app)
    for version in (2, 3):
        prepare_release(app, version)
        failed = editor.deploy("--yes", check=False)
        assert not failed.ok
        assert "it has no backup" in failed.output
        assert f"orlop rollout undo app/{app.name} -n {app.name} --with-data" in failed.output

    unconfirmed = rollout(editor, "undo", "--with-data", check=False)
    assert not unconfirmed.ok
    assert "the writes since" in unconfirmed.output
    assert "does not return: the volume tables (db)" in unconfirmed.output
    rollout(editor, "undo", "--with-data", "--dry-run=server")
    assert len(revisions(app)) == 3

    undo = editor.namespace.orlop.bind("rollout", "undo", f"app/{app.name}", "--with-data", "--yes")
    with undo.start() as interrupted:
        interrupted.wait_for_output("Waiting")
    result = undo()
    assert_first_release_has_its_data(app)

    app.exec("app", "echo after > /data/record")
    undo()
    assert app.shell("app", "cat /data/record") == "after"

    # The replaced data can be recovered, and the old image has never started on it.
    [recover] = re.findall(r"`orlop (volume recover data [^`]*)`", result.output)
    app.orlop(*shlex.split(recover))
    assert app.shell("app", "uniq /data/starts").split() == ["1", "2", "3", "1"]


def test_way_back_after_undo_without_data(app: App) -> None:
    """The snapshot outlasts a successful release, and an undo that forgets the data."""
    deploy_first_release(app)
    prepare_release(app, 2, works="yes")
    app.deploy()
    rollout(app, "undo", "--yes")
    assert not rollout(app, "status", check=False).ok

    rollout(app, "undo", "--with-data", "--yes")

    assert_first_release_has_its_data(app)


def test_deploy_offers_way_back(app: App) -> None:
    """In a terminal, one answer returns image and data. Each attempt gets a new snapshot."""
    deploy_first_release(app)
    prepare_release(app, 2)

    for attempt in ("first", "second"):
        app.exec("app", f"echo {attempt} > /data/attempt")
        keyboard, terminal = pty.openpty()
        deploy = app.deploy.popen("--yes", "--progress=quiet", stdin=terminal, stderr=terminal)
        os.close(terminal)
        try:
            screen = b""
            while b"[y/N]" not in screen:
                screen += os.read(keyboard, 4096)
            assert revisions(app)[-1]["phase"] == "Failed"
            os.write(keyboard, b"y\n")
            assert deploy.wait(scaled(180)) == 1
        finally:
            deploy.kill()
            os.close(keyboard)

        assert_first_release_has_its_data(app)
        assert app.shell("app", "cat /data/attempt") == attempt


def test_way_back_without_snapshot(clusters: LocalClusters, work: Path) -> None:
    """A snapshot that fails does not fail the release, and the advised restore works."""
    # One node is enough, and the test then knows the disk of the volumes.
    cluster = clusters.start(nodes=1)
    app = App(cluster.create_namespace(), work / "checkout")
    app.load_image(images.busybox())
    deploy_first_release(app)
    app.orlop("backup", "enable", "--repository", work / "backups")
    app.orlop("backup", "create")

    # The node cannot create files behind a dangling link.
    [snapshots] = cluster.data_dir.glob("*/*/local-snapshots")
    snapshots.rmdir()
    snapshots.symlink_to("missing")
    prepare_release(app, 2, works="yes")
    assert "its last backup is" in app.deploy().output
    snapshots.unlink()
    assert snapshot_state(app, "data") == ["Missing"]

    refusal = rollout(app, "undo", "--with-data", "--yes", check=False)
    assert not refusal.ok
    assert len(revisions(app)) == 2
    for command in re.findall(r"^  orlop (.*)$", refusal.output, re.MULTILINE):
        app.orlop(*shlex.split(command))
    assert_first_release_has_its_data(app)


def test_replica_follows_way_back(clusters: LocalClusters, work: Path) -> None:
    """After the return, a drain moves the service to a replica that has the returned data."""
    app = App(clusters.start().create_namespace(), work / "checkout")
    app.load_image(images.busybox())
    deploy_first_release(app)
    claims = [Claim(app.namespace, name) for name in ("data", "media", "tables")]
    for claim in claims:
        claim.wait_until_protected()
    prepare_release(app, 2)
    assert not app.deploy(check=False).ok

    rollout(app, "undo", "--with-data", "--yes")
    for claim in claims:
        claim.wait_until_protected()
    assert "may lack writes" not in app.orlop("status", check=False).output
    node = app.pods("app")[0]["spec"]["nodeName"]
    app.orlop("drain", node, "--ignore-daemonsets")

    assert_becomes(lambda: app.shell("app", "ls /ready"), "/ready")
    assert app.pods("app")[0]["spec"]["nodeName"] != node
    assert_first_release_has_its_data(app)
