"""The user deploys with `-f compose.yaml -f compose.prod.yaml`, and later forgets these flags.

The cluster remembers --host, so a plain `orlop deploy` goes to production. It must then also
remember how the project was loaded.
"""

import re

import pytest

from lab.app import App

PROJECT = """
services:
  db: {image: "box:1", restart: always, stop_grace_period: 1s, command: [httpd, -f, -p, "5432"]}
"""
DEVELOPMENT = 'services: {db: {ports: ["15432:5432"], environment: {AUTH: trust}}}'
PRODUCTION = "services: {db: {environment: {AUTH: password}}}"


@pytest.mark.gate
def test_forgotten_files(app: App) -> None:
    """A plain deployment is refused with a command that works, also after `compose down`."""
    app.write_compose(PROJECT)
    app.write("compose.override.yaml", DEVELOPMENT)
    app.write("compose.prod.yaml", PRODUCTION)
    app.deploy("-f", "compose.yaml", "-f", "compose.prod.yaml")

    assert app.deploy(check=False).status == 1
    assert app.shell("db", "echo $AUTH") == "password"

    app.compose("down")
    result = app.deploy(check=False)
    assert result.status == 1
    advice = re.search(r"`orlop deploy ([^`]+)`", result.output)
    assert advice, result

    app.deploy(*advice[1].split())
    assert app.shell("db", "echo $AUTH") == "password"
