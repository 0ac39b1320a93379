"""Mosquitto and Synapse keep files that people edit beside files that the program writes."""

from lab.app import App

PROJECT = """
services:
  broker: {image: "box:1", restart: always, init: true, volumes: ["./config:/config"]}
"""


def test_config_directory_with_own_file(app: App) -> None:
    """An edited file of a relative directory is deployed, and the service's own files stay."""
    app.write("config/broker.conf", "open\n")
    app.write_compose(PROJECT)
    app.deploy()
    app.exec("broker", "echo ann > /config/passwords")

    app.write("config/broker.conf", "closed\n")
    result = app.deploy("--yes", check=False)
    assert result.ok, result
    assert app.shell("broker", "cat /config/broker.conf") == "closed"
    assert app.shell("broker", "cat /config/passwords") == "ann"
