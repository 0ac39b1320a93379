"""The recovery file of the backups, and a Dockerfile that copies the whole project.

The first deployment advises `orlop backup enable`. Users run it where they are: in the project.
"""

from pathlib import Path

import pytest

from lab import images
from lab.app import App
from lab.local_cluster import LocalClusters


@pytest.mark.gate
def test_recovery_file_in_image(clusters: LocalClusters, work: Path) -> None:
    """The recovery file is written outside of the project, and a copy of it reaches no image."""
    # One node is enough: the client decides where the file goes, and what a build receives.
    app = App(clusters.start(nodes=1).create_namespace(), work / "checkout")
    app.load_image(images.busybox())
    app.write("Dockerfile", 'FROM box:1\nCOPY . /www\nCMD ["sleep", "3600"]\n')
    app.write_compose("services: {web: {build: ., init: true, restart: always}}")

    enabled = app.orlop("backup", "enable", "--repository", work / "backups")
    app.deploy()
    assert app.shell("web", "ls -A /www").split() == ["Dockerfile", "compose.yaml"]

    [recovery_file] = (Path.home() / ".orlop").iterdir()
    assert str(recovery_file) in enabled.output
    assert recovery_file.stat().st_mode & 0o777 == 0o600

    app.write("docs/notes.txt", recovery_file.read_bytes())
    refused = app.deploy(check=False)
    assert not refused.ok
    assert "notes.txt into an image: it is a recovery file" in refused.output

    app.write(".dockerignore", "docs\n.dockerignore\n")
    assert app.deploy(check=False).ok
