"""A project gets its first volume in a cluster that has no backups."""

from lab.app import App

PROJECT = """
services:
  db: {image: "box:1", restart: always, stop_grace_period: 1s, volumes: ["data:/data"]}
volumes: {data: {}}
"""


def test_backup_hint(app: App) -> None:
    """Only the first deployment with a volume prints the command that turns backups on."""
    app.write_compose(PROJECT)

    assert "orlop backup enable --repository" in app.deploy().output
    assert "backup" not in app.deploy().output
