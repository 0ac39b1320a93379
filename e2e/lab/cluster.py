"""A cluster and its namespaces, as a user with a kubeconfig sees them."""

import base64
import copy
import json
import tempfile
import textwrap
from pathlib import Path

from lab import needs
from lab.api import Api, Object, condition
from lab.commands import Argument, Program, Result, run
from lab.images import Image
from lab.waiting import wait_until


class Cluster:
    """Access to a cluster through a kubeconfig: with `orlop`, with `kubectl`, or with `api`."""

    def __init__(self, kubeconfig: Path) -> None:
        self.kubeconfig = kubeconfig
        self.orlop = Program((needs.orlop_binary(),), {"KUBECONFIG": kubeconfig})
        self.kubectl = Program(("kubectl",), {"KUBECONFIG": kubeconfig})
        self.config = read_kubeconfig(kubeconfig)
        self.api = Api(self.config)

    def with_token(self, token: str) -> "Cluster":
        """Returns this cluster as the owner of a bearer token sees it."""
        return self._with_user({"token": token})

    def with_certificate(self, certificate: Path, key: Path) -> "Cluster":
        """Returns this cluster as the owner of a client certificate sees it."""
        user = {
            "client-certificate-data": base64.b64encode(certificate.read_bytes()).decode(),
            "client-key-data": base64.b64encode(key.read_bytes()).decode(),
        }
        return self._with_user(user)

    def namespace(self, name: str) -> "Namespace":
        """Returns a namespace, without creating it."""
        return Namespace(self, name)

    def create_namespace(self, name: str = "test") -> "Namespace":
        """Creates a namespace, and waits until pods can be created in it."""
        self.api.create("/api/v1/namespaces", {"metadata": {"name": name}})
        namespace = self.namespace(name)
        account = namespace.path("serviceaccounts/default")
        wait_until(lambda: self.api.find(account), f"{account} exists", interval=0.1)
        return namespace

    def node_addresses(self) -> dict[str, str]:
        """Returns the InternalIP of each node, by the name of the node."""
        return {
            node["metadata"]["name"]: address["address"]
            for node in self.api.items("/api/v1/nodes")
            for address in node["status"]["addresses"]
            if address["type"] == "InternalIP"
        }

    def is_node_ready(self, name: str) -> bool:
        return condition(self.api.find(f"/api/v1/nodes/{name}"), "Ready") == "True"

    def status(self, *flags: Argument) -> Object:
        """Returns the report of `orlop status`, whether or not the cluster is healthy."""
        return self.orlop("status", "-o", "json", *flags, check=False).json()

    def _with_user(self, user: Object) -> "Cluster":
        config = copy.deepcopy(self.config)
        config["users"][0]["user"] = user
        return Cluster(write_kubeconfig(config))


class Namespace:
    """A namespace. It is the default namespace of its `orlop` and its `kubectl`."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        config = copy.deepcopy(cluster.config)
        config["contexts"][0]["context"]["namespace"] = name

        self.cluster = cluster
        self.name = name
        self.kubeconfig = write_kubeconfig(config)
        self.api = cluster.api
        self.orlop = cluster.orlop.bind(env={"KUBECONFIG": self.kubeconfig})
        self.kubectl = cluster.kubectl.bind(env={"KUBECONFIG": self.kubeconfig})

    def path(self, resource: str, api_version: str = "v1") -> str:
        """Returns an API path, such as `path("deployments/web", "apps/v1")`."""
        root = "api" if api_version == "v1" else "apis"
        return f"/{root}/{api_version}/namespaces/{self.name}/{resource}"

    def apply(self, manifest: str | Object, *flags: Argument, check: bool = True) -> Result:
        """Applies YAML, which may be indented, or one object."""
        text = textwrap.dedent(manifest) if isinstance(manifest, str) else json.dumps(manifest)
        return self.kubectl("apply", "-f", "-", *flags, stdin=text, check=check)

    def load_image(self, image: Image) -> None:
        """Loads an image into the cluster's registry, for the builds and Apps of this namespace."""
        with image.archive() as archive:
            self.orlop("image", "load", "-n", self.name, archive)

    def pod(self, name: str) -> Object:
        return self.api.get(self.path(f"pods/{name}"))

    def pods(self, selector: str = "") -> list[Object]:
        """Returns the pods that match a label selector, and are not being deleted."""
        pods = self.api.items(self.path(f"pods?labelSelector={selector}"))
        return [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]

    def volume_name(self, claim: str) -> str:
        """Returns the name of the PersistentVolume to which a claim is bound."""
        return self.api.get(self.path(f"persistentvolumeclaims/{claim}"))["spec"]["volumeName"]

    def exec(self, pod: str, script: str, check: bool = True, timeout: float = 60) -> Result:
        """Runs a shell script in the default container of a pod."""
        return self.kubectl("exec", pod, "--", "sh", "-c", script, check=check, timeout=timeout)

    def logs(self, pod: str, *flags: Argument) -> str:
        return self.kubectl("logs", pod, *flags).stdout.strip()

    def describe(self, pod: str) -> str:
        """Returns the status and the events of a pod, for the message of a failure."""
        return self.kubectl("describe", "pod", pod, check=False).output

    def wait_until_running(self, pod: str, timeout: float = 120) -> Object:
        """Waits until a pod exists and all its containers run, and returns the pod."""
        return self._wait_for_containers(pod, "running", timeout)

    def wait_until_terminated(self, pod: str, timeout: float = 120) -> Object:
        """Waits until all containers of a pod have exited, and returns the pod."""
        return self._wait_for_containers(pod, "terminated", timeout)

    def _wait_for_containers(self, name: str, state: str, timeout: float) -> Object:
        def pod_in_state() -> Object | None:
            pod = self.api.find(self.path(f"pods/{name}")) or {}
            containers = pod.get("status", {}).get("containerStatuses")
            if containers and all(state in container["state"] for container in containers):
                return pod
            return None

        what = f"the containers of {name} are {state}"
        return wait_until(pod_in_state, what, timeout, details=lambda: self.describe(name))


def read_kubeconfig(path: Path) -> Object:
    """Returns the current context of a kubeconfig, with its certificates inline."""
    flags = ["--flatten", "--minify", "-o", "json"]
    return run("kubectl", "--kubeconfig", path, "config", "view", *flags).json()


def write_kubeconfig(config: Object) -> Path:
    """Writes a kubeconfig to a temporary file, which is removed with the sandbox."""
    with tempfile.NamedTemporaryFile("w", prefix="kubeconfig-", delete=False) as file:
        json.dump(config, file)
    return Path(file.name)
