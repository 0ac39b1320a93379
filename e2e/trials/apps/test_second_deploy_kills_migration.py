"""Two commits are pushed within a minute, and CI deploys both.

Kamal has a lock for this (kamal#154, kamal#689). A migration of MySQL that is killed halfway has to
be repaired by hand.
"""

from lab.app import App
from lab.waiting import wait_until

PROJECT = """
services:
  migrate:
    image: box:1
    stop_grace_period: 2s
    environment: [RELEASE]
    command:
      - sh
      - -c
      - |
        echo begin-$$RELEASE >> /data/log
        [ $$RELEASE != 2 ] || sleep 25
        echo end-$$RELEASE >> /data/log
    volumes: [data:/data]
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    volumes: [data:/data]
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes: {data: {}}
"""


def test_second_deploy_kills_migration(app: App) -> None:
    """The second deployment waits or is refused, and the running migration reaches its end."""
    app.write_compose(PROJECT)
    app.deploy(env={"RELEASE": 1})

    with app.deploy.start(env={"RELEASE": 2}) as first:
        wait_until(lambda: "begin-2" in app.shell("web", "cat /data/log"), "the migration runs")
        app.deploy(env={"RELEASE": 3}, check=False)
        first.wait(check=False)

    assert "end-2" in app.shell("web", "cat /data/log").split()
