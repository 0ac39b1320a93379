"""A project folder with the data of its local database, which belongs to another user."""

import os
import shutil
from pathlib import Path

import pytest

from lab import needs
from lab.app import App
from lab.commands import run


@pytest.mark.needs("setpriv")
def test_unread_directory(app: App, work: Path) -> None:
    """Files that no instruction reads cannot fail a build, as with BuildKit."""
    app.write("Dockerfile", "FROM box:1\nCOPY src /app\n")
    app.write("src/main.py", "print(1)\n")
    database = app.write("pgdata/PG_VERSION", "17\n").parent
    os.chown(database, 999, 999)
    database.chmod(0o700)

    # The originals may be closed to other users.
    kubeconfig = shutil.copyfile(app.namespace.kubeconfig, work / "kubeconfig")
    binary = shutil.copy(needs.orlop_binary(), work / "orlop")

    as_developer = run.bind("setpriv", "--reuid=1000", "--regid=1000", "--clear-groups")
    as_developer(binary, "build", "--kubeconfig", kubeconfig, "-q", "-t", "app:1", app.folder)
