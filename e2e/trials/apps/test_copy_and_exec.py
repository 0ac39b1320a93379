"""Docker's commands on a service that is not root, has two replicas, and declares no port."""

import os
import re

from lab.app import App
from lab.commands import run
from lab.traffic import Response, http_get
from lab.waiting import scaled

PROJECT = """
services:
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    user: "1000"
    scale: 2
    command: [httpd, -f, -p, "8000", -h, /etc]
"""


def test_copy_and_exec(app: App) -> None:
    """`compose cp` and `exec` do what Docker does. `port-forward` reaches an undeclared port."""
    app.write_compose(PROJECT)
    app.deploy()

    flags = ["-u", "root", "-w", "/root", "-e", "A=b"]
    result = app.compose("exec", *flags, "web", "sh", "-c", "echo $(id -u) $PWD $A")
    assert result.output == "0 /root b"

    # Only root can write to /etc, and all replicas get the files.
    os.chown(app.write("site/tool", "content", mode=0o755), 1234, 1234)
    (app.folder / "site/link").symlink_to("tool")
    app.compose("cp", "site", "web:/etc")
    app.compose("cp", "-a", "-L", "--index", "2", "site/link", "web:etc/owned")
    owner_and_mode = app.compose.bind("exec", "--index", "2", "web", "stat", "-c", "%u %a")
    assert owner_and_mode("/etc/site/tool").output == "0 755"
    assert owner_and_mode("/etc/owned").output == "1234 755"

    # A copy out of the container keeps links and modes.
    app.compose("cp", "web:/etc/site", "back")
    app.compose("cp", "web:/etc/site/.", "back")
    assert sorted(os.listdir(app.folder / "back")) == ["link", "tool"]
    assert os.readlink(app.folder / "back/link") == "tool"
    assert os.access(app.folder / "back/tool", os.X_OK)
    assert not app.compose("cp", "web:/missing", "back", check=False).ok

    # "-" stands for a tar archive on stdout or stdin. This archive has only ASCII bytes.
    archive = app.compose("cp", "-L", "web:/etc/site/link", "-").stdout
    assert run("busybox", "tar", "-xO", "link", stdin=archive).stdout == "content"
    app.compose("cp", "--index", "1", "-", "web:/tmp", stdin=archive)
    assert app.shell("web", "cat /tmp/link") == "content"

    with app.orlop.start("port-forward", "-n", app.name, "svc/web", ":8000") as forward:
        forward.wait_for_output("\n")
        port = re.search(r"127\.0\.0\.1:(\d+)", forward.output)
        assert port, forward.output
        response = http_get("127.0.0.1", int(port[1]), "/site/tool", timeout=scaled(10))
        assert response == Response(200, "content")
