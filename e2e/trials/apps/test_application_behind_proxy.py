"""nginx has the route, and WordPress behind it has a volume. WordPress gets a wrong password."""

import time

from lab import images
from lab.app import App
from lab.traffic import Response, Visitors
from lab.waiting import assert_becomes, wait_until
from trials.apps.programs import cgi_layer
from trials.apps.releases import deploy_until_rolled_back

PAGE = r"""#!/bin/sh
[ "$(wget -qO- app:9000/password)" = right ] || printf 'Status: 500 Error\r\n'
printf 'Content-Type: text/plain\r\n\r\npage'
"""
PROJECT = """
x-orlop: {rollout: {observation: %(observation)s}}
services:
  proxy:
    image: site:1
    restart: always
    init: true
    command: httpd -f -p 80 -h /www
    x-orlop: {host: %(host)s, port: 80}
  app:
    image: site:1
    restart: always
    init: true
    command: [sh, -c, "echo $$PASSWORD > /tmp/password; exec httpd -f -p 9000 -h /tmp"]
    environment: {PASSWORD: %(password)s}
    expose: [9000]
    volumes: [uploads:/uploads]
volumes: {uploads: {}}
"""


def test_application_behind_proxy(app: App) -> None:
    """The automatic rollback returns the only service that the release has changed."""
    app.load_image(images.busybox("site:1", cgi_layer("index.cgi", PAGE)))
    app.write_compose(PROJECT % {"observation": "1s", "host": app.host, "password": "right"})
    app.deploy()
    wait_until(lambda: app.get().status == 200, "the site works")

    with Visitors(app.get):
        # The errors of a release are compared with the responses before the release.
        time.sleep(15)
        app.write_compose(PROJECT % {"observation": "60s", "host": app.host, "password": "wrong"})
        deploy_until_rolled_back(app)

    assert_becomes(app.get, Response(200, "page"), 10)
