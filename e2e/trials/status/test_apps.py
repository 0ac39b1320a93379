"""One App, from its first rollout to a revision that fails."""

from lab.api import Object
from lab.app import App
from lab.waiting import scaled
from trials.status.guide import Check, Status, fields, finding, no_finding

PROJECT = """
x-orlop: {rollout: {observation: %(observation)ds, progressDeadline: 40s}}
services:
  migrate:
    image: box:1
    command: 'true'
    expose: [8080]
  db:
    image: box:1
    restart: always
    stop_grace_period: 1s
    volumes: ['%(volume)s:/data']
  agent:
    image: box:1
    restart: always
    stop_grace_period: 1s
    command: [sh, -c, 'head -c 2000000 /dev/urandom > /anonymous/rows; exec sleep 1000']
    volumes: [/anonymous]
    deploy: {mode: global}
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    command: '%(command)s'
    healthcheck: {test: 'test ! -e /tmp/sick', interval: 1s, retries: 1}
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes:
  %(volume)s: {x-orlop: {backup: false}}
"""


def deploy(app: App, volume: str, command: str = "sleep 1000") -> None:
    # The observation must last long enough for a report to see it.
    app.write_compose(PROJECT % {"observation": scaled(10), "volume": volume, "command": command})
    app.deploy("--wait=none", "--yes")


def has_unused_claim(section: Object) -> bool:
    return any(entry["reason"] == "ClaimUnused" for entry in section["findings"])


def test_apps(app: App) -> None:
    """`orlop status` reports an App as the guide says."""
    status = Status(app.orlop, "-n", app.name)
    deploy(app, volume="first")
    status.shows(
        {
            "A revision that is rolled out or observed is progressing": [
                finding("apps", "progressing", app.name, "^Progressing"),
                finding("apps", "progressing", app.name, "^Observing"),
            ]
        }
    )

    assert app.cluster.api.find(app.namespace.path("services/migrate"))
    status.shows(
        {
            "Its Job in an App has completed": [no_finding("services", "migrate")],
            "Data that the next release loses is a warning": [
                finding("apps", "warning", app.name, "lost at the next release")
            ],
        }
    )

    deploy(app, volume="second")
    app.namespace.orlop("rollout", "status", f"app/{app.name}")
    status.shows(
        {
            "A claim that no service mounts any more is a warning": [
                Check("problems", "the reason ClaimUnused", has_unused_claim),
                fields("apps", health="warning"),
            ]
        }
    )

    app.exec("web", "touch /tmp/sick")
    degraded = finding("apps", "problem", app.name, "not all of it works")
    status.shows({"One of its objects has a problem": [degraded]})
    app.exec("web", "rm -f /tmp/sick")

    deploy(app, volume="second", command="false")
    rolled_back = finding("apps", "problem", app.name, "^RevisionFailed.* was rolled back")
    status.shows({"The last revision has failed, even if it was rolled back": [rolled_back]})
