"""A service is added that mounts all volumes to back them up. The volumes are on two nodes."""

import re

from lab.app import App
from lab.traffic import Visitors
from lab.waiting import assert_becomes

PROJECT = """
volumes: {uploads: {}, pgdata: {}, backups: {}}
services:
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    command: [sh, -c, "echo hello > /uploads/index.html; exec httpd -f -p 8000 -h /uploads"]
    volumes: [uploads:/uploads]
    x-orlop: {host: %(host)s, port: 8000}
  db: {image: "box:1", restart: always, stop_grace_period: 1s, volumes: ["pgdata:/data"]}
"""
BACKUP_SERVICE = """
  backup:
    image: box:1
    restart: always
    stop_grace_period: 1s
    volumes: ["pgdata:/backup/db:ro", "uploads:/backup/uploads:ro"]
"""
CLAIM = """
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: %(name)s, annotations: {volume.kubernetes.io/selected-node: %(node)s}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
"""


def test_backup_service(app: App) -> None:
    """The site stays up, and the refusal has a command that brings the volumes together."""
    # The scheduler usually spreads the two volumes. These claims make that certain.
    app.namespace.apply(CLAIM % {"name": "pgdata", "node": "node-1"})
    app.namespace.apply(CLAIM % {"name": "uploads", "node": "node-2"})
    app.write_compose(PROJECT % {"host": app.host})
    app.deploy()

    app.write_compose(PROJECT % {"host": app.host} + BACKUP_SERVICE)
    with Visitors(app.get) as visitors:
        result = app.deploy(check=False)
    assert visitors.downtime < 5
    assert not result.ok
    advice = re.search(r"orlop (volume move .*)", result.output)
    assert advice, result

    app.orlop(*advice[1].split())
    assert_becomes(lambda: app.get().status, 200)

    # Adding the service replaces no other service.
    pods = app.pod_names("db") + app.pod_names("web")
    app.deploy()
    assert app.pod_names("db") + app.pod_names("web") == pods
