"""A directory is copied into two replicas and out again, also onto existing destinations.

`docker cp` refused a directory with a relative link to a parent (moby/moby#11394).
"""

from lab.app import App
from lab.commands import shell
from trials.apps.services import replica_outputs

PROJECT = """
services:
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    healthcheck: {test: "true", interval: 1s}
    deploy: {replicas: 2}
"""
DESCRIBE_TREE = 'cat "a page" && readlink sub/link && stat -c %a sub/tool && ls -d empty/'


def description(page: str) -> str:
    """Returns what `DESCRIBE_TREE` prints in a complete copy with this page."""
    return f"{page}\n../a page\n755\nempty/"


def assert_replicas_have(app: App, path: str, page: str) -> None:
    assert replica_outputs(app, "web", f"cd {path} && {DESCRIBE_TREE}") == [description(page)] * 2


def test_copy_tree_to_replicas(app: App) -> None:
    """`compose cp` reaches all replicas, and keeps links, modes and empty directories."""
    app.write_compose(PROJECT)
    app.deploy()
    app.write("assets/a page", "one\n")
    app.write("assets/sub/tool", "#!/bin/sh\n", 0o755)
    (app.folder / "assets/empty").mkdir()
    (app.folder / "assets/sub/link").symlink_to("../a page")

    app.compose("cp", "assets", "web:/tmp/site")
    assert_replicas_have(app, "/tmp/site", "one")

    # As in Docker, a directory goes inside an existing destination, unless it ends with "/.".
    app.write("assets/a page", "two\n")
    app.compose("cp", "assets", "web:/tmp/site")
    assert_replicas_have(app, "/tmp/site", "one")
    assert_replicas_have(app, "/tmp/site/assets", "two")
    app.compose("cp", "assets/.", "web:/tmp/site")
    assert_replicas_have(app, "/tmp/site", "two")

    # A copy out keeps the user's other files. The second copy also meets an existing link.
    own_files = [app.write("out/mine", "mine"), app.write("out/sub/mine", "mine")]
    for _ in range(2):
        app.write("out/a page", "stale\n")
        app.compose("cp", "web:/tmp/site/.", "out")
        assert shell(DESCRIBE_TREE, cwd=app.folder / "out").output == description("two")
        assert [path.read_text() for path in own_files] == ["mine", "mine"]
