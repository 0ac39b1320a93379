"""Rule 7: a deployment copies the files of a writable directory that the user has changed."""

import os
import re
import shlex
import shutil
from pathlib import Path

import pytest

from lab.app import App
from lab.commands import Result, run
from lab.waiting import wait_until
from trials.security.tenants import create_tenant, enforce_restricted
from trials.storage.backups import Backups

# The service reads its configuration once, and fails if that is "broken".
PROJECT = """
services:
  app:
    image: box:1
    restart: always
    init: true
    command: sh -c 'cp /config/app.conf /dev/shm/read; grep broken /dev/shm/read || exec sleep 1d'
    healthcheck: {test: "grep -v broken /dev/shm/read", interval: 1s}
    volumes: ["./config:/config"]
"""
TASK = """
    depends_on: {check: {condition: service_completed_successfully}}
  check: {image: "box:1", command: "grep -v broken /config/app.conf", volumes: ["./config:/config"]}
"""


def deploy_first(app: App, project: str = PROJECT) -> Result:
    app.write("config/app.conf", "first")
    app.write_compose(project)
    return app.deploy()


def configuration(app: App) -> str:
    """Returns what the service has read at its start."""
    return app.shell("app", "cat /dev/shm/read")


def follow_advice(app: App, refusal: Result, flag: str) -> None:
    assert not refusal.ok, refusal
    (command,) = re.findall(rf"run: orlop (.* {flag} .*)", refusal.output)
    app.orlop(*shlex.split(command))


@pytest.mark.gate
def test_changes_and_undo(app: App) -> None:
    app.write("config/old", "old")
    key = app.write("config/key", "key")
    os.utime(key, (1_500_000_000, 1_500_000_000))
    deploy_first(app)
    app.exec("app", "echo ann > /config/users")
    assert "No changes" in app.deploy().output

    app.write("config/app.conf", "second")
    (app.folder / "config/old").unlink()
    (app.folder / "config/link").symlink_to("key")
    key.chmod(0o600)
    plan = app.deploy("--dry-run").output
    assert "copy ./config/app.conf, ./config/link" in plan
    assert "delete ./config/old" in plan
    assert app.shell("app", "cat /config/app.conf") == "first"

    state = "cd /config; echo $(ls -A) $(stat -c '%a %Y' key) $(readlink link)"
    app.deploy()
    assert configuration(app) == "second"
    assert app.shell("app", state) == "app.conf key link users 600 1500000000 key"

    app.namespace.orlop("rollout", "undo", f"app/{app.name}")
    wait_until(lambda: configuration(app) == "first", "the edit is undone")
    assert app.shell("app", state) == "app.conf key old users 644 1500000000"


def test_conflict(app: App) -> None:
    deploy_first(app)
    app.exec("app", "echo theirs > /config/app.conf")
    app.write("config/app.conf", "mine")
    app.write("config/added", "")

    refusal = app.deploy("--yes", check=False)
    assert app.shell("app", "ls /config") == "app.conf"
    assert not refusal.ok
    assert "--use-cluster ./config\n" in refusal.output
    app.deploy("--yes", "--use-cluster", "./config/app.conf")
    assert app.shell("app", "cat /config/added /config/app.conf") == "theirs"
    assert "No changes" in app.deploy().output

    app.write("config/app.conf", "mine again")
    follow_advice(app, app.deploy(check=False), "--use-local")
    assert configuration(app) == "mine again"


def test_service_saves_its_file_when_it_stops(app: App) -> None:
    saving = 'trap "echo saved >> /config/app.conf; exit" TERM; sleep 1d & wait'
    deploy_first(app, PROJECT.replace("exec sleep 1d", saving))
    app.write("config/app.conf", "second")

    follow_advice(app, app.deploy(check=False), "--use-local")
    assert configuration(app) == "second"


@pytest.mark.parametrize("project", [PROJECT, PROJECT + TASK], ids=["service", "task"])
def test_failed_release(app: App, project: str) -> None:
    """The files return, also if the release fails before the service is replaced."""
    deploy_first(app, project)
    app.write("config/app.conf", "broken")

    assert not app.deploy(check=False, timeout=300).ok
    wait_until(lambda: app.shell("app", "cat /config/app.conf") == "first", "the file returns")

    app.write("config/app.conf", "second")
    app.deploy()
    assert configuration(app) == "second"


@pytest.mark.needs("git")
def test_other_checkouts(app: App) -> None:
    """A checkout deletes only files that it can have had."""
    app.write(".gitignore", "*.db")
    app.write("config/rows.db", "rows")
    app.write("config/old.conf", "old")
    run("git", "init", cwd=app.folder)
    run("git", "add", ".", cwd=app.folder)
    deploy_first(app)
    pods = app.pod_names("app")

    other = app.other_checkout("colleague")
    other.write_compose(PROJECT)
    other.deploy("--yes")
    other.write("config/.gitkeep", "")
    other.deploy("--yes")
    assert app.pod_names("app") == pods

    shutil.copytree(app.folder / ".git", other.folder / ".git")
    other.write("config/app.conf", "second", 0o664)
    other.deploy("--yes")
    assert configuration(app) == "second"
    assert app.shell("app", "ls /config").split() == ["app.conf", "rows.db"]


def test_generate_edit_start(app: App) -> None:
    """Synapse writes its configuration in a first run, and the user then edits it."""
    app.write_compose(PROJECT)
    in_service = app.compose.bind("run", "--rm", "-T", "app", "sh", "-ec")
    in_service("cd /config; printf generated > app.conf; touch key; chown -R 991 .")

    app.write("config/app.conf", in_service("cat /config/app.conf").stdout + " and edited")
    follow_advice(app, app.deploy(check=False), "--use-local")

    assert configuration(app) == "generated and edited"
    assert app.shell("app", "stat -c %u /config /config/*").split() == ["991"] * 3


def test_restore(app: App, tmp_path: Path) -> None:
    """The record returns with the data, so the next deployment copies the edit again."""
    deploy_first(app)
    backups = Backups(app.cluster, tmp_path)
    backups.create()
    app.write("config/app.conf", "second")
    app.deploy()

    backups.restore_data(f"app/{app.name}", "-n", app.name, timeout=300)
    wait_until(lambda: configuration(app) == "first", "the service has the restored file")

    app.deploy()
    assert configuration(app) == "second"


def test_interrupted_large_copy(app: App) -> None:
    """The claim is made large enough, on the node that the service asks for."""
    size = 1100 * 2**20
    node = max(app.cluster.node_addresses())
    os.truncate(app.write("config/table", ""), size)
    app.write("config/app.conf", "first")
    placement = f"    deploy: {{placement: {{constraints: [node.hostname == {node}]}}}}\n"
    app.write_compose(PROJECT + placement)
    assert "starts empty" not in app.deploy("--dry-run", timeout=300).output

    def is_copying() -> bool:
        return any(pod["status"]["phase"] == "Running" for pod in app.namespace.pods())

    with app.deploy.start() as first:
        wait_until(is_copying, "the copy has begun", timeout=300)
        first.kill()
    assert app.pods("app") == []

    app.deploy(timeout=900)
    assert app.shell("app", "stat -c %s /config/table") == str(size)
    assert app.pods("app")[0]["spec"]["nodeName"] == node


def test_private_files_of_a_restricted_editor(app: App) -> None:
    """Owners and modes need no privileges, and private files are in no image."""
    enforce_restricted(app.namespace)
    editor = App(create_tenant(app.namespace, "edit"), app.folder.parent)
    for name, size in ("key", 1), ("certs/key", 1), ("dump", 2**20), ("config/key", 1):
        os.chown(app.write(name, "x" * size, 0o400), 999, 999)
    mounts = '"./key:/key:ro", "./certs:/certs:ro", "./dump:/dump:ro", '
    deploy_first(editor, PROJECT.replace("volumes: [", f'user: "999"\n    volumes: [{mounts}'))

    app.write("config/app.conf", "second")
    editor.deploy()

    assert configuration(app) == "second"
    for path in "/key", "/certs/key", "/dump", "/config/key":
        assert app.shell("app", f"head -c 1 {path}; stat -c ' %u %a' {path}") == "x 999 400"
    assert not any("image" in volume for volume in app.pods("app")[0]["spec"]["volumes"])
