"""Checkouts of pull requests. Tests that use them need `git`."""

from lab.app import App
from trials.apps.repositories import commit_all, git


def fresh_clone(app: App) -> App:
    """Commits a project, and returns a clone. It contains only what a pull request can bring."""
    commit_all(app.folder, "change")
    clone = app.other_checkout("reviewer")
    git("clone", app.folder, clone.folder)
    return clone
