"""Two projects keep their Compose files in folders with the same name.

With Docker, one project then replaces or deletes the other (compose#2120, compose#7969).
"""

import shutil

import pytest

from lab.app import App
from trials.apps.repositories import commit_all

PROJECT = """
services:
  web: {image: "box:1", restart: always, stop_grace_period: 1s, environment: {SITE: %(site)s}}
"""


@pytest.mark.gate
@pytest.mark.needs("git")
def test_same_folder_name(app: App) -> None:
    """A colleague's checkout can change the App. Another project with equal services cannot."""
    blog = app.other_checkout("blog")
    for checkout, site in [(app, "shop"), (blog, "blog")]:
        checkout.write_compose(PROJECT % {"site": site})
        commit_all(checkout.folder, f"Add the {site}")
    colleague = app.other_checkout("colleague")
    shutil.copytree(app.folder, colleague.folder, dirs_exist_ok=True)

    app.deploy()
    colleague.deploy()

    for command in ["deploy"], ["compose", "down", "-v"]:
        result = blog.orlop(*command, check=False)
        assert result.status == 1
        assert "another project" in result.output
    assert app.shell("web", "echo $SITE") == "shop"
