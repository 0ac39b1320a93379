"""A web service with a volume for uploads gets a release that never becomes ready.

The volume makes the old release stop first (coolify#7313, dokploy#617).
"""

from lab.app import App
from lab.traffic import Visitors

PROJECT = """
services:
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    command: [sh, -c, "echo hello > /tmp/index.html; exec httpd -f -p %(port)d -h /tmp"]
    volumes: [uploads:/uploads]
    x-orlop: {host: %(host)s, port: 8000}
volumes: {uploads: {}}
"""


def test_uploads_bad_release(app: App) -> None:
    """The site stays up, or a deployment warns of the stop and names `order: start-first`."""
    app.write_compose(PROJECT % {"port": 8000, "host": app.host})
    good = app.deploy()

    app.write_compose(PROJECT % {"port": 3000, "host": app.host})
    with Visitors(app.get) as visitors:
        bad = app.deploy(check=False)

    assert visitors.downtime < 1 or "start-first" in good.output + bad.output
