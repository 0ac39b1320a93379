"""A project folder on the user's computer, and the App that `orlop deploy` makes of it."""

import functools
import textwrap
from pathlib import Path

from lab.api import Object
from lab.cluster import Namespace
from lab.commands import Result
from lab.images import Image
from lab.traffic import Response, http_get

# Releases are observed briefly, so that tests are short.
QUICK_ROLLOUT = "x-orlop: {rollout: {observation: 1s, progressDeadline: 40s}}\n"


class App:
    """A checkout below `parent`. The folder and the App have the name of the namespace.

    `orlop`, `deploy` and `compose` run in the folder, with the kubeconfig of the cluster.
    """

    def __init__(self, namespace: Namespace, parent: Path) -> None:
        self.namespace = namespace
        self.cluster = namespace.cluster
        self.name = namespace.name
        # The host name that `get` asks for.
        self.host = f"{self.name}.lan"
        self.folder = parent / self.name
        self.folder.mkdir(parents=True, exist_ok=True)

        self.orlop = self.cluster.orlop.bind(cwd=self.folder)
        self.deploy = self.orlop.bind("deploy")
        self.compose = self.orlop.bind("compose")

    def other_checkout(self, owner: str) -> "App":
        """Returns another folder for the same App, such as the checkout of a colleague."""
        return App(self.namespace, self.folder.parent.with_name(owner))

    def write(self, name: str, content: str | bytes, mode: int = 0o644) -> Path:
        """Writes a file of the project. Text may be indented."""
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(textwrap.dedent(content).encode() if isinstance(content, str) else content)
        path.chmod(mode)
        return path

    def write_compose(self, text: str) -> Path:
        """Writes compose.yaml, with `QUICK_ROLLOUT` unless the text configures rollouts."""
        text = textwrap.dedent(text)
        return self.write("compose.yaml", text if "rollout:" in text else QUICK_ROLLOUT + text)

    def load_image(self, image: Image) -> None:
        self.namespace.load_image(image)

    def exec(self, service: str, script: str) -> Result:
        """Runs a script that has to succeed in the container of a service."""
        return self.compose("exec", "-T", service, "sh", "-ec", script)

    def shell(self, service: str, script: str) -> str:
        """Returns the output and the errors of a script. Empty if the service does not run."""
        command = ["exec", "-T", service, "sh", "-c", f"exec 2>&1; {script}"]
        return self.compose(*command, check=False, timeout=90).stdout.strip()

    def pods(self, service: str) -> list[Object]:
        """Returns the pods of a service that are not being deleted."""
        pods = self.namespace.pods()
        return [pod for pod in pods if pod["metadata"]["name"].startswith(f"{service}-")]

    def pod_names(self, service: str) -> list[str]:
        return [pod["metadata"]["name"] for pod in self.pods(service)]

    @functools.cached_property
    def gateway(self) -> str:
        """The address of the first node."""
        return min(self.cluster.node_addresses().values())

    def get(self, path: str = "/", address: str | None = None) -> Response:
        """Sends a request for `self.host` to the gateway of a node."""
        return http_get(address or self.gateway, path=path, host=self.host)
