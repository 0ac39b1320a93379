"""A service is built from a directory of a Git branch, which has a submodule."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.app import App
from lab.commands import run
from lab.traffic import http_get
from lab.waiting import wait_until
from trials.apps.repositories import commit_all, git

PORT = 18080
URL = f"http://127.0.0.1:{PORT}"
PROJECT = """
services:
  web: {build: "%(url)s/shop/.git#release:web", restart: always, stop_grace_period: 1s}
"""


@pytest.fixture
def served(work: Path) -> Iterator[Path]:
    """A folder that a plain web server offers at `URL`."""
    folder = work / "git"
    folder.mkdir()
    with run.start("busybox", "httpd", "-f", "-p", f"127.0.0.1:{PORT}", "-h", folder):
        wait_until(lambda: http_get("127.0.0.1", PORT).status, "the web server listens")
        yield folder


def publish(repository: Path, name: str, content: str) -> None:
    """Commits a file, and updates the index that Git needs on a plain web server."""
    path = repository / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)

    commit_all(repository, f"Change {name}")
    git("update-server-info", cwd=repository)


@pytest.mark.needs("git")
def test_context_git(app: App, served: Path) -> None:
    """A Git URL can be the context of a build. It is built again only if the branch has moved."""
    shop = served / "shop"
    publish(served / "lib", "name", "lib")
    publish(shop, "web/Dockerfile", "FROM box:1\nCOPY . /app\n")
    git("submodule", "add", f"{URL}/lib/.git", "web/lib", cwd=shop)
    publish(shop, "web/version", "1")
    app.write_compose(PROJECT % {"url": URL})

    app.deploy()
    assert app.shell("web", "cat /app/version /app/lib/name") == "1lib"
    assert "Building" not in app.deploy().output

    publish(shop, "web/version", "2")
    app.deploy()
    assert app.shell("web", "cat /app/version") == "2"
