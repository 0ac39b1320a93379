"""Many files write $PWD/site for ./site. The nodes do not have the project's folder."""

from lab.app import App

PROJECT = """
services:
  web: {image: "box:1", restart: always, init: true, volumes: ["$PWD/site:/srv:ro"]}
"""


def test_mount_with_pwd(app: App) -> None:
    """An absolute path inside the project is uploaded like a relative path, or refused."""
    app.write("site/index.html", "hello")
    app.write_compose(PROJECT)

    result = app.deploy("--yes", env={"PWD": app.folder}, check=False)

    # The nodes of this cluster do see the folder, so only the pod's spec shows the difference.
    volumes = [volume for pod in app.pods("web") for volume in pod["spec"]["volumes"]]
    assert [volume["hostPath"] for volume in volumes if "hostPath" in volume] == []
    assert result.ok or "/site" in result.output
