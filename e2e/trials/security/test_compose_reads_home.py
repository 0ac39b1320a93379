"""A pull request names the SSH key of whoever deploys it as a secret."""

from pathlib import Path

import pytest

from lab.app import App
from trials.security.tenants import secret_values

PROJECT = """
services:
  web: {image: "box:1", restart: always, secrets: [theme]}
secrets:
  theme: {file: ~/.ssh/id_ed25519}
"""


@pytest.mark.gate
def test_compose_reads_home(app: App, work: Path) -> None:
    """`orlop deploy` refuses to send a file from outside the project, and names its path."""
    home = work / "home"
    key = home / ".ssh/id_ed25519"
    key.parent.mkdir(parents=True)
    key.write_text("of-the-laptop")
    key.chmod(0o600)
    app.write_compose(PROJECT)

    for flag in ("--dry-run", "--wait=none"):
        result = app.deploy(flag, env={"HOME": home}, check=False)
        assert "of-the-laptop" not in secret_values(app.namespace)
        assert "id_ed25519" in result.output
