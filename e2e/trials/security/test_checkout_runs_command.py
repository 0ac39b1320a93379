"""Git settings in a project, which name programs (compare kubernetes/kubernetes#128885)."""

import os
import shutil
from pathlib import Path

import pytest

from lab.app import App
from trials.apps.repositories import commit_all, git
from trials.security.checkouts import fresh_clone

pytestmark = [pytest.mark.gate, pytest.mark.needs("git")]

PROJECT = 'services: {web: {image: "box:1", restart: always, stop_grace_period: 1s}}\n'


def test_checkout_runs_command(app: App, work: Path) -> None:
    """A dry run in the checkout of a pull request runs no command of that pull request.

    Git takes any directory with HEAD, objects and refs for a repository, and obeys its `config`.
    """
    marker = work / "marker"
    inner = app.other_checkout("inner")
    inner.write("file", "")
    commit_all(inner.folder, "change")
    git("config", "core.fsmonitor", f"touch {marker}; false", cwd=inner.folder)
    git("config", "core.worktree", ".", cwd=inner.folder)

    shutil.copytree(inner.folder / ".git", app.folder / "deploy")
    app.write("deploy/compose.yaml", PROJECT)
    app.write(".env", "COMPOSE_FILE=deploy/compose.yaml\n")

    fresh_clone(app).deploy("-p", app.name, "-n", app.name, "--dry-run")

    assert not marker.exists()


def test_unpacked_repository(app: App, work: Path) -> None:
    """The `.git` of an unpacked archive runs no command, and still gives the release its commit."""
    compose_file = app.write_compose(PROJECT)
    app.write(".gitattributes", "* filter=convert\n")
    head = commit_all(app.folder, "change")

    for setting in ["core.fsmonitor", "filter.convert.clean", "filter.convert.process"]:
        git("config", setting, f"touch {work}/ran-{setting}; false", cwd=app.folder)
    git("config", "filter.convert.required", "true", cwd=app.folder)
    # Git filters a file only if its time differs from the time in the index.
    os.utime(compose_file, (1, 1))

    app.deploy("--wait=ready")

    assert list(work.glob("ran-*")) == []
    history = app.namespace.orlop("rollout", "history", f"app/{app.name}").output
    assert head[:7] in history
    assert "-dirty" not in history


@pytest.mark.parametrize("protocol", ["none", ""])
def test_partial_clone(app: App, work: Path, protocol: str) -> None:
    """Git does not fetch a missing object with a remote helper that the project has defined."""
    marker = work / "marker"
    app.write_compose(PROJECT)
    commit_all(app.folder, "change")

    project_git = git.bind(cwd=app.folder)
    tree = project_git("rev-parse", "HEAD^{tree}").output
    project_git("config", "core.repositoryformatversion", "1")
    project_git("config", "extensions.partialClone", "origin")
    project_git("config", "remote.origin.url", f"{protocol}::address")
    project_git("config", f"alias.remote-{protocol}", f"!touch {marker}; false")
    (app.folder / ".git/objects" / tree[:2] / tree[2:]).unlink()

    app.deploy("--dry-run")

    assert not marker.exists()
