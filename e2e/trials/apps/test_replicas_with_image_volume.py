"""Many images of web applications declare a VOLUME that the Compose file never mentions."""

from lab import images
from lab.app import App
from lab.traffic import Visitors
from trials.apps.services import replica_outputs

PROJECT = """
services:
  web:
    image: web:1
    restart: always
    stop_grace_period: 1s
    command: [sh, -c, "echo %(page)s > /tmp/index.html; exec httpd -f -p 8000 -h /tmp"]
    deploy: {replicas: %(replicas)d}
    x-orlop: {host: %(host)s, port: 8000}
"""


def test_replicas_with_image_volume(app: App) -> None:
    """Each replica has a volume and keeps its files, as in Docker. An update fails no request."""
    app.load_image(images.busybox("web:1", Volumes={"/data": {}}))
    app.write_compose(PROJECT % {"page": "one", "replicas": 1, "host": app.host})
    app.deploy()
    app.exec("web", "touch /data/first")

    app.write_compose(PROJECT % {"page": "one", "replicas": 3, "host": app.host})
    app.deploy()

    app.write_compose(PROJECT % {"page": "two", "replicas": 3, "host": app.host})
    with Visitors(app.get) as visitors:
        app.deploy()
    assert visitors.failures == []

    assert replica_outputs(app, "web", "ls /data") == ["first", "", ""]
    assert len({pod["spec"]["nodeName"] for pod in app.pods("web")}) > 1
