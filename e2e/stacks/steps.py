"""The steps that a stack goes through. A visit of the client follows each step."""

import collections
import re
from collections.abc import Callable

from lab.waiting import wait_until
from stacks.engines import RELEASE_TIMEOUT, DockerProject, OrlopProject
from stacks.stack import Edit, Stack
from trials.storage.backups import Backups

# === Under both engines ===


def start(stack: Stack) -> None:
    if stack.needs_privileges and isinstance(stack.project, OrlopProject):
        stack.project.deploy("--yes", timeout=RELEASE_TIMEOUT)
    else:
        stack.project.up()
    stack.patiently(stack.set_up)


def change_variable(stack: Stack) -> None:
    stack.variable.apply(stack.project.folder)
    stack.project.up()


def edit_file(stack: Stack) -> None:
    stack.file.apply(stack.project.folder)
    stack.project.up()
    # Orlop restarts the service by itself.
    if isinstance(stack.project, DockerProject):
        stack.project.compose("restart", stack.reader, timeout=RELEASE_TIMEOUT)


def change_image(stack: Stack) -> None:
    stack.image.apply(stack.project.folder)
    stack.project.up()


def restart(stack: Stack) -> None:
    stack.project.compose("restart", timeout=RELEASE_TIMEOUT)


def down_and_up(stack: Stack) -> None:
    stack.project.compose("down")
    stack.project.up()


COMMON: dict[str, Callable[[Stack], None]] = {
    "start": start,
    "use": lambda _: None,
    "variable": change_variable,
    "file": edit_file,
    "image": change_image,
    "restart": restart,
    "down-up": down_and_up,
}

# === Under Orlop ===


def fail_release(stack: Stack, project: OrlopProject) -> None:
    """Deploys the stack's fault, and leaves the recovery to Orlop."""
    # A service without a port is ready when it has started, and crashes only then.
    project.set_rollout(observation="180s")
    stack.fault.apply(project.folder)
    result = project.deploy(check=False, timeout=RELEASE_TIMEOUT)

    assert result.status == 1, result
    assert "rolled back" in result.output.lower(), result


def repair(stack: Stack, project: OrlopProject) -> None:
    project.set_rollout()
    stack.fault.revert(project.folder)
    project.up()


def node_to_drain(project: OrlopProject) -> str:
    """Returns the node with the most pods, as soon as all volumes have a replica."""

    def replicas() -> dict[str, object]:
        return project.cluster.status()["sections"]["replicas"]

    wait_until(
        lambda: replicas()["health"] == "healthy",
        "the replicas are current",
        timeout=180,
        interval=2,
        details=replicas,
    )
    nodes = collections.Counter(pod["spec"]["nodeName"] for pod in project.namespace.pods())
    return nodes.most_common(1)[0][0]


def restore(stack: Stack, project: OrlopProject) -> None:
    """Makes a backup, adds a record, and returns to the backup."""
    backups = Backups(project.cluster, project.folder.parent)
    backups.create(timeout=RELEASE_TIMEOUT)
    stack.visit("after-backup")
    app = [f"app/{project.name}", "-n", project.name]
    restored = backups.restore_data(*app, timeout=RELEASE_TIMEOUT)

    # The replaced files would outlast the namespace, and use the disk of later stacks.
    (recover,) = re.findall(r"`orlop (volume recover [^`]+)`", restored.output)
    project.program(*recover.split(), "--delete")


def move_out(stack: Stack, source: OrlopProject, target: DockerProject) -> None:
    """Moves the project to Docker as the guide says, and leaves nothing in the cluster."""
    if stack.names_data_after_host:
        name = source.shell(stack.service, "hostname")
        Edit(stack.image.new, f"{stack.image.new}\n    hostname: {name}").apply(target.folder)

    source.compose("stop")
    target.compose("create", "--build", timeout=RELEASE_TIMEOUT)
    archive = source.folder.with_name("volume.tar")
    for container, service, path in target.writable_directories():
        source.program("volume", "export", f"{service}:{path}", archive, "-n", source.name)
        busybox = target.program.bind("run", "--rm", "-i", "--volumes-from", container, "busybox")
        busybox("tar", "-x", "-C", path, stdin=archive.read_bytes())
        archive.unlink()

    source.remove()
    target.up()
    stack.project = target


def move_in(stack: Stack, target: OrlopProject) -> None:
    target.deploy("--from-docker", "--yes", timeout=RELEASE_TIMEOUT)
    stack.project = target
