"""A release stops at night, because the new image of a service with a volume is broken."""

from pathlib import Path

import pytest

from lab.alerts import AlertReceiver
from lab.app import App
from lab.local_cluster import LocalClusters
from lab.waiting import assert_stays, wait_until
from trials.apps.programs import database_image

PROJECT = """
services:
  wiki:
    image: db:%(version)d
    command: %(command)s
    restart: always
    stop_grace_period: 1s
    volumes: [data:/data]
    x-orlop: {host: wiki.lan, port: 5432}
volumes: {data: {x-orlop: {backup: false}}}
"""

# The leader checks for problems every 30 seconds.
ROUND_SECONDS = 35


@pytest.mark.parametrize("command", ["ls /typo", "sleep 1000"], ids=["crash", "deadline"])
def test_stopped_release_alert(clusters: LocalClusters, work: Path, command: str) -> None:
    """One alert is sent, and it has the way back. The number of nodes does not matter for that."""
    cluster = clusters.start(nodes=1)
    app = App(cluster.create_namespace("shop"), work)
    app.load_image(database_image(8))
    app.load_image(database_image(9))
    app.write_compose(PROJECT % {"version": 8, "command": "db"})
    app.deploy()

    app.write_compose(PROJECT % {"version": 9, "command": command})
    assert not app.deploy(check=False).ok

    with AlertReceiver() as receiver:
        receiver.subscribe(cluster)

        def alerts() -> list[str]:
            return [alert for alert in receiver.firing() if "shop" in alert]

        first = wait_until(alerts, "an alert is sent", timeout=120)[0]
        assert "orlop rollout undo app/shop -n shop --with-data" in first, first
        assert_stays(alerts, [first], ROUND_SECONDS)
