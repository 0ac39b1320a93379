"""The kernel follows a link whose real path is longer than PATH_MAX, but realpath(3) fails.

Compare Portainer's CVE-2026-44881.
"""

from pathlib import Path

import pytest

from lab.app import App
from lab.commands import run
from trials.security.checkouts import fresh_clone
from trials.security.tenants import secret_values

PROJECT = """
services:
  web: {image: "box:1", restart: always, secrets: [theme]}
secrets:
  theme: {file: ./themes/dark}
"""
# Shorter than PATH_MAX only as a relative path.
DEEP_FOLDER = "/".join(["d" * 253] * 16)


@pytest.mark.needs("git")
@pytest.mark.xfail(
    raises=AssertionError,
    reason="the check for outside files accepts each path that it cannot canonicalize",
)
def test_link_hides_outside_file(app: App, work: Path) -> None:
    """A file outside the project needs a confirmation, even if its real path is unknown."""
    outside = work / "marker"
    outside.write_text("of-the-laptop")
    app.write_compose(PROJECT)
    run("mkdir", "-p", DEEP_FOLDER, cwd=app.folder)
    run("ln", "-s", outside, f"{DEEP_FOLDER}/dark", cwd=app.folder)
    (app.folder / "themes").symlink_to(DEEP_FOLDER)

    fresh_clone(app).deploy("--wait=none", check=False)

    assert "of-the-laptop" not in secret_values(app.namespace)
