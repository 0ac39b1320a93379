"""The history names the commit that each revision runs."""

import pytest

from lab.app import App
from trials.apps.releases import revisions, rollout, undo
from trials.apps.repositories import commit_all

PROJECT = """
services:
  web: {image: "box:1", command: sleep %(seconds)d, restart: always, stop_grace_period: 1s}
"""


@pytest.mark.needs("git")
def test_history_commits(app: App) -> None:
    """Each revision has an author. A restart has no commit, and a rollback has the old commit."""
    app.write_compose(PROJECT % {"seconds": 1000})
    first = commit_all(app.folder, "Add the shop")
    app.deploy()

    # Earlier revisions keep their commit: https://github.com/coollabsio/coolify/issues/6946
    second = commit_all(app.folder, "Change nothing")
    app.deploy()
    assert len(revisions(app)) == 1

    app.write_compose(PROJECT % {"seconds": 2000})
    app.deploy()

    # https://github.com/coollabsio/coolify/issues/9632
    app.compose("restart")

    # https://github.com/coollabsio/coolify/issues/1976
    undo(app, "--to-revision=1")

    commits = [revision.get("commit", {}).get("id") for revision in revisions(app)]
    assert commits == [first, second, None, first]
    for revision in revisions(app):
        assert revision.get("author")

    history = rollout(app, "history").output
    assert f"{first[:7]} " in history
    assert f"{second[:7]}-dirty" in history
