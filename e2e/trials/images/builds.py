"""Builds in a project folder, and inspection of their images. `FROM box:1` is busybox."""

from pathlib import Path

from lab import images
from lab.api import Object
from lab.app import App
from lab.cluster import Cluster
from lab.commands import Argument, Program, Result
from lab.manifests import pod

ORLOP_API = "orlop.dev/v1"


def create_project(cluster: Cluster, work: Path) -> App:
    """Returns what the fixture `app` is, for a cluster that the test has started."""
    app = App(cluster.create_namespace(), work / "checkout")
    app.load_image(images.busybox())
    return app


def build_command(app: App, tag: str = "app:1") -> Program:
    """Returns the command that builds the project folder."""
    return app.namespace.orlop.bind("build", "--progress", "plain", "-t", tag, app.folder)


def build(
    app: App, dockerfile: str, *flags: Argument, tag: str = "app:1", check: bool = True
) -> Result:
    """Writes the Dockerfile, and builds the project folder."""
    app.write("Dockerfile", dockerfile)
    return build_command(app, tag)(*flags, check=check)


def secret_flag(work: Path, name: str, value: str) -> str:
    """Writes a secret outside of the project, and returns the flag that gives it to a build."""
    path = work / f"{name}.secret"
    path.write_text(value)
    return f"--secret=id={name},src={path}"


def reference(app: App, tag: str) -> str:
    """Returns the name by which a pod refers to an image of the project's namespace."""
    return f"cluster.local/{app.name}/{tag}"


def run_in_image(app: App, script: str, tag: str = "app:1") -> str:
    """Returns the output and the errors of a script that runs in an image."""
    container = {"image": reference(app, tag), "imagePullPolicy": "Always"}
    inspection = pod("inspect", script, container, restartPolicy="Never")
    app.namespace.api.create(app.namespace.path("pods"), inspection)
    app.namespace.wait_until_terminated("inspect")
    return app.namespace.logs("inspect")


def image_status(app: App, repository: str) -> Object:
    """Returns the status of an Image, which lists its tags and the holders of its blobs."""
    return app.namespace.api.get(app.namespace.path(f"images/{repository}", ORLOP_API))["status"]
