"""`orlop volume import` and `export` move whole volumes, and survive interruptions."""

import contextlib
import os
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import images
from lab.app import App
from lab.cluster import Namespace
from lab.waiting import assert_becomes, eventually
from trials.security.tenants import create_tenant

PROJECT = """
    services:
      db: {image: "box:1", init: true, user: "%s", volumes: ["data:/data", /first, /second]}
    volumes: {data: {x-orlop: {size: 64Mi}}}
"""
NEW = images.layer(images.file("new", "imported"))


def describe(root: Path) -> dict[Path, object]:
    """Returns everything about a directory that a transfer must keep."""
    found: dict[Path, object] = {}
    for path in [root, *root.rglob("*")]:
        stat = path.lstat()
        content: object = None
        if path.is_symlink():
            content = path.readlink()
        elif path.is_file():
            content = (images.digest(path.read_bytes()), stat.st_nlink, os.listxattr(path))
        access = (stat.st_mode, stat.st_uid, stat.st_gid)
        found[path.relative_to(root)] = (access, int(stat.st_mtime), content)
    return found


def deploy(app: App) -> None:
    app.write_compose(PROJECT % "0")
    app.deploy()
    app.exec("db", "touch /data/old /first/old /second/old")


@contextlib.contextmanager
def killed_import(namespace: Namespace) -> Iterator[None]:
    """Sends half of an archive to the claim data, and kills the command after the block."""
    archive = images.layer(images.file("half", "x"), images.file("big", b"x" * 24_000_000))
    command = ["volume", "import", "data", "-", "--size", "24Mi", "--yes"]
    with namespace.orlop.popen(*command, stdin=subprocess.PIPE, bufsize=0) as process:
        assert process.stdin
        try:
            assert process.stdin.write(archive[:16_000_000]) == 16_000_000
            yield
        finally:
            process.kill()


@pytest.mark.gate
def test_editor_gets_back_what_was_imported(namespace: Namespace, work: Path) -> None:
    volume = create_tenant(namespace, "edit").orlop.bind("volume")
    source = work / "source"
    (source / "empty").mkdir(parents=True)
    key = source / "key"
    key.write_bytes(os.urandom(1_000_000))
    os.chown(key, 999, 998)
    key.chmod(0o4400)
    os.setxattr(key, "user.origin", b"test")
    os.utime(key, (1000, 1000))
    os.link(key, source / os.fsdecode(b"\xff" * 150))
    (source / "outside").symlink_to("/etc/passwd")
    os.mkfifo(source / "pipe")
    os.chown(source, 70, 70)
    source.chmod(0o700)

    volume("import", "data", source)
    volume("export", "data", work / "copy")

    assert describe(work / "copy") == describe(source)
    assert "it exists" in volume("export", "data", work / "copy", check=False).stderr
    assert_becomes(namespace.pods, [])


def test_anonymous_volume_is_replaced_only_with_consent(app: App, work: Path) -> None:
    deploy(app)
    volume = app.namespace.orlop.bind("volume")
    pods = app.pod_names("db")

    assert "--yes" in volume("import", "db:/first", "-", stdin=NEW, check=False).stderr
    assert "--yes" in volume("export", "db:/first", work / "a.tgz", check=False).stderr
    for invalid in [NEW[:1024], images.layer(images.file("../second/new"))]:
        refused = volume("import", "db:/first", "-", "--yes", stdin=invalid, check=False)
        assert "invalid archive" in refused.stderr
    volume("export", "db:/first", work / "a.tgz", "--live")
    assert app.pod_names("db") == pods
    with tarfile.open(work / "a.tgz") as archive:
        assert archive.getnames() == [".", "old"]

    volume("import", "db:/first", "-", "--yes", stdin=NEW)
    assert_becomes(lambda: app.shell("db", "echo /first/* /second/*"), "/first/new /second/old")
    volume("import", "db:/first", work / "a.tgz", "--yes")
    assert app.shell("db", "ls -A /first") == "old"


def test_service_returns_with_its_data_after_a_killed_transfer(app: App, work: Path) -> None:
    deploy(app)

    with killed_import(app.namespace):
        assert app.shell("db", "echo runs") == ""
    assert_becomes(lambda: app.shell("db", "ls -A /data"), "old")

    # The repetition has more data than the claim can hold.
    large = work / "large.tar"
    large.write_bytes(images.layer(images.file("big", b"x" * 80_000_000)))
    app.namespace.orlop("volume", "import", "data", large, "--yes")
    assert_becomes(lambda: app.shell("db", "ls -A /data; stat -c %s /data/big"), "big\n80000000")

    with app.namespace.orlop.start("volume", "export", "data", work / "out.tar", "--yes") as export:
        export.wait_for_output("Stopping")
    assert not (work / "out.tar").exists()
    assert_becomes(lambda: app.shell("db", "ls -A /data"), "big")
    app.deploy()


def test_no_service_starts_on_an_unfinished_import(app: App) -> None:
    with killed_import(app.namespace):
        pass
    app.write_compose("""
        services: {db: {image: "box:1", init: true, volumes: ["data:/data"]}}
        volumes: {data: {}}
    """)
    app.deploy("--wait=none")

    for attempt in eventually():
        with attempt:
            why = app.namespace.orlop("why", "deployment/db", check=False)
            assert f"orlop volume import data --abort -n {app.name}" in why.output

    app.namespace.orlop("volume", "import", "data", "--abort")
    assert_becomes(lambda: app.shell("db", "ls -A /data; echo runs"), "runs")


def test_files_belong_to_the_service_in_a_restricted_namespace(app: App) -> None:
    app.orlop("label", "namespace", app.name, "pod-security.kubernetes.io/enforce=restricted")
    app.write_compose(PROJECT % "1234")
    app.deploy()
    editor = create_tenant(app.namespace, "edit")

    read_only = images.layer(images.directory("cache", 0o555), images.file("cache/module"))
    editor.orlop("volume", "import", "data", "-", "--yes", stdin=read_only)
    assert app.shell("db", "stat -c %a /data/cache") == "555"

    result = editor.orlop("volume", "import", "data", "-", "--yes", stdin=NEW)

    assert "did not keep their owner" in result.stderr
    assert_becomes(lambda: app.shell("db", "stat -c %u /data/new"), "1234")


def test_volume_larger_than_the_default_claim(app: App, work: Path) -> None:
    source = work / "source"
    source.mkdir()
    block = os.urandom(1 << 20)
    with (source / "big").open("wb") as file:
        file.writelines([block] * 1200)

    app.namespace.orlop("volume", "import", "data", source, timeout=900)
    app.write_compose("""
        services: {db: {image: "box:1", init: true, volumes: ["data:/data"]}}
        volumes: {data: {}}
    """)
    app.deploy()

    last = app.shell("db", "dd if=/data/big bs=1M skip=1199 2>/dev/null | sha256sum")
    assert f"sha256:{last.split()[0]}" == images.digest(block)
