"""A service with a volume runs until its node has the new image."""

import threading
import uuid

from lab import images
from lab.app import App
from trials.images.registry import public_registry


def write_project(app: App, image: str, deadline: int = 300) -> None:
    app.write_compose(f"""
        x-orlop: {{rollout: {{observation: 1s, progressDeadline: {deadline}s}}}}
        services:
          db:
            image: {image}
            command: sleep 3600
            stop_grace_period: 1s
            volumes: [data:/data]
        volumes:
          data:
    """)


def test_pull_before_stop(app: App) -> None:
    """A pull that fails stops nothing, and a release goes on when the registry has recovered."""
    write_project(app, images.BOX)
    app.deploy()
    pods = app.pod_names("db")

    version = uuid.uuid4().hex
    image = images.busybox("db:2", images.layer(images.file("version", version.encode())))
    has_layers = threading.Event()
    with public_registry(image, has_layers.is_set) as registry:
        name = registry.url.removeprefix("http://") + "/db:2"
        write_project(app, name, deadline=15)
        failed = app.deploy(check=False)
        assert app.pod_names("db") == pods
        assert not failed.ok
        assert "no service was stopped" in failed.output

        write_project(app, name)
        with app.deploy.start() as release:
            release.wait_for_output("cannot pull")
            assert app.pod_names("db") == pods
            has_layers.set()
            release.wait()

    assert app.shell("db", "cat /version") == version
