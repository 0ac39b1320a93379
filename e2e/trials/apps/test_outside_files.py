"""A pull request can make a project take any file of whoever deploys it, also through a link."""

import pytest

from lab.app import App

PROJECT = """
services:
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    secrets: [theme]
    env_file: [../shared.env]
secrets:
  theme: {file: theme.css}
"""


@pytest.mark.gate
def test_outside_files(app: App) -> None:
    """The plan names the cluster and the real path of each outside file, in text and in JSON."""
    app.write_compose(PROJECT)
    key = str(app.write("../id_ed25519", "A=1").resolve())
    variables = str(app.write("../shared.env", "A=1").resolve())
    (app.folder / "theme.css").symlink_to("../id_ed25519")

    plan = app.deploy("--dry-run", "-o", "json").json()
    assert plan["outsideFiles"] == [key, variables]
    assert plan["cluster"]["context"]

    result = app.deploy("--wait=none", check=False)
    assert result.status == 1
    assert "--yes" in result.output

    # The last deployment needs no --yes, because the confirmation is remembered.
    for flags in ["--dry-run"], ["--wait=none", "--yes"], ["--wait=none"]:
        output = app.deploy(*flags).output
        assert key in output
        assert variables in output
        assert plan["cluster"]["server"] in output
