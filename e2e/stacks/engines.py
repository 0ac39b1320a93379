"""One project folder under Docker or under Orlop. All commands are typed on Docker's host."""

import abc
import json
from pathlib import Path

from lab import docker
from lab.cluster import Cluster
from lab.commands import Program

# Seconds for a command that may pull images, or wait for a deadline and a rollback.
RELEASE_TIMEOUT = 900


class Project(abc.ABC):
    """A project that has the name of its folder."""

    def __init__(self, program: Program, folder: Path) -> None:
        self.folder = folder
        self.name = folder.name
        # `docker` or `orlop`, as a shell in the folder runs it.
        self.program = program.bind(cwd=folder, env={"PWD": folder})
        self.compose = self.program.bind("compose")

    @abc.abstractmethod
    def up(self) -> None:
        """Makes the project run as its files say."""

    @abc.abstractmethod
    def addresses(self, port: int) -> list[str]:
        """Returns the addresses at which the engine offers a published port."""

    @abc.abstractmethod
    def remove(self) -> None:
        """Removes the project with all its volumes. The folder stays."""

    def shell(self, service: str, script: str) -> str:
        return self.compose("exec", "-T", service, "sh", "-ec", script).stdout.strip()

    def describe(self) -> str:
        """Returns the containers and their logs, for the message of a failure."""
        commands = (["ps", "--all"], ["logs", "--tail", "30"])
        return "\n".join(self.compose(*command, check=False).output for command in commands)


class DockerProject(Project):
    def __init__(self, engine: docker.Engine, folder: Path) -> None:
        super().__init__(engine.docker, folder)
        self.host = engine.host

    def up(self) -> None:
        self.compose("up", "--detach", "--build", timeout=RELEASE_TIMEOUT)

    def addresses(self, port: int) -> list[str]:
        return [self.host.address]

    def remove(self) -> None:
        self.compose("down", "--volumes", "--timeout", 0)

    def writable_directories(self) -> list[tuple[str, str, str]]:
        """Returns container, service and path for one mount of each volume and directory."""
        identifiers = self.compose("ps", "--all", "--quiet").stdout.split()
        mounts = {}
        for container in self.program("inspect", *identifiers).json():
            service = container["Config"]["Labels"]["com.docker.compose.service"]
            for mount in container["Mounts"]:
                # Docker creates a missing directory only when a container starts.
                if mount["RW"] and not self.host.path(mount["Source"]).is_file():
                    mounts[mount["Source"]] = (container["Id"], service, mount["Destination"])
        return sorted(mounts.values())


class OrlopProject(Project):
    def __init__(self, cluster: Cluster, engine: docker.Engine, folder: Path) -> None:
        super().__init__(engine.host.orlop.bind(env={"KUBECONFIG": cluster.kubeconfig}), folder)
        self.cluster = cluster
        self.namespace = cluster.namespace(self.name)
        self.deploy = self.program.bind("deploy")
        self.set_rollout()

    def set_rollout(self, **durations: str) -> None:
        """Sets the only key that the project has for Orlop. By default, observations are short."""
        settings = {"x-orlop": {"rollout": {"observation": "1s", **durations}}}
        (self.folder / "compose.override.yaml").write_text(json.dumps(settings))

    def up(self) -> None:
        self.deploy(timeout=RELEASE_TIMEOUT)

    def addresses(self, port: int) -> list[str]:
        return [
            ingress["ip"]
            for service in self.cluster.api.items(self.namespace.path("services"))
            for ingress in service["status"].get("loadBalancer", {}).get("ingress", [])
            if any(entry["port"] == port for entry in service["spec"]["ports"])
        ]

    def remove(self) -> None:
        self.cluster.kubectl("delete", "namespace", self.name, "--ignore-not-found")
