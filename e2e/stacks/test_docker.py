"""Tests of the lab's Docker, which is the reference for the stacks."""

from pathlib import Path

import pytest

from lab import docker, images
from lab.commands import run
from lab.hosts import Labs
from lab.traffic import http_get
from lab.waiting import assert_becomes

PROJECT = """
name: site
services:
  web:
    image: box:1
    command: sh -c 'echo hello >/srv/index.html; exec httpd -f -h /srv'
    ports: ["8080:80"]
"""


@pytest.mark.needs(*docker.NEEDS)
def test_project_runs_in_the_network_of_its_host(labs: Labs, work: Path) -> None:
    engine = docker.start(labs.lan(1).hosts[0])
    engine.load_image(images.busybox())
    (work / "compose.yaml").write_text(PROJECT)

    engine.compose("up", "--detach", cwd=work)

    assert_becomes(lambda: http_get(engine.host.address, 8080).text, "hello")
    by_name = engine.compose("run", "--rm", "web", "wget", "-qO-", "http://web", cwd=work)
    assert by_name.stdout == "hello\n"
    assert "docker0" not in run("ip", "link").stdout
