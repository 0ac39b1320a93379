"""Git repositories of projects. A test that uses them needs "git"."""

from pathlib import Path

from lab.commands import run

git = run.bind("git", "-c", "user.name=Ann", "-c", "user.email=ann@example.com")


def commit_all(folder: Path, message: str) -> str:
    """Commits all files to the branch `release`, and returns the ID of the commit.

    The first commit creates the repository.
    """
    git("init", "--initial-branch=release", cwd=folder)
    git("add", "--all", cwd=folder)
    git("commit", "--allow-empty", "--message", message, cwd=folder)
    return git("rev-parse", "HEAD", cwd=folder).stdout.strip()
