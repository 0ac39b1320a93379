"""Deployments of web_server.c, which loses no request through its own fault."""

import itertools
from collections.abc import Sequence
from pathlib import Path

from lab import images, manifests
from lab.api import MERGE_PATCH, Object
from lab.cluster import Namespace
from lab.hosts import Host
from lab.traffic import Response, http_get
from lab.waiting import wait_until
from trials.apps.load import Load

CONTAINER: Object = {
    "name": "main",
    "image": "web-server:1",
    "readinessProbe": {
        "httpGet": {"port": 8080, "path": "/healthz"},
        "periodSeconds": 5,
        "timeoutSeconds": 3,
    },
}
GATEWAY_PORT = 80
# Seconds after which a visitor gives up.
PATIENCE = 10


def web_server_image() -> images.Image:
    program = images.compiled(Path(__file__).with_name("web_server.c"))
    return images.busybox(CONTAINER["image"], images.layer(program), Cmd=["web_server"])


class Website:
    """A Deployment on some nodes, which all hosts serve at their gateway and at a node port."""

    def __init__(
        self, namespace: Namespace, name: str, nodes: Sequence[Host], **variables: str
    ) -> None:
        """Starts as many pods as there are nodes, and waits until all hosts serve them."""
        self.namespace = namespace
        self.name = name
        self.host_name = f"{name}.example"
        self._hosts = nodes[0].lab.hosts
        self._versions = itertools.count(2)
        self._path = namespace.path(f"deployments/{name}", "apps/v1")

        for node in nodes:
            node.load_image(web_server_image())
            namespace.api.patch(
                f"/api/v1/nodes/{node.name}", {"metadata": {"labels": {name: "true"}}}
            )

        env = [{"name": key, "value": value} for key, value in variables.items()]
        spec = {"containers": [{**CONTAINER, "env": env}], "nodeSelector": {name: "true"}}
        namespace.apply(manifests.deployment(name, spec, replicas=len(nodes)))
        namespace.apply(manifests.ingress(name, self.host_name, name))
        service = namespace.api.create(
            namespace.path("services"), manifests.service(name, type="NodePort")
        )
        self.node_port: int = service["spec"]["ports"][0]["nodePort"]

        self.wait_for_rollout()
        self.wait_until_served(rounds=len(nodes))

    def wait_until_served(self, rounds: int = 1) -> None:
        """Waits until each port of each host has answered `rounds` requests in a row."""
        targets = list(itertools.product(self._hosts, [GATEWAY_PORT, self.node_port])) * rounds
        wait_until(
            lambda: all(self._get(*target).status == 200 for target in targets),
            f"all hosts serve {self.name}",
        )

    def start_rollout(self) -> None:
        """Changes the pod template, as soon as the servers accept a write."""
        version = str(next(self._versions))
        patch = {"spec": {"template": {"metadata": {"annotations": {"version": version}}}}}
        wait_until(
            lambda: (
                self.namespace.api.request("PATCH", self._path, patch, MERGE_PATCH).status == 200
            ),
            "the Deployment is changed",
        )

    def is_rolled_out(self) -> bool:
        """Returns whether only ready pods of the last revision are left."""
        deployment = self.namespace.api.get(self._path)
        status = deployment["status"]
        if status.get("observedGeneration") != deployment["metadata"]["generation"]:
            return False

        pods = self.namespace.api.items(self.namespace.path(f"pods?labelSelector=app={self.name}"))
        counts = {status.get("updatedReplicas"), status.get("readyReplicas"), len(pods)}
        return counts == {deployment["spec"]["replicas"]}

    def wait_for_rollout(self) -> None:
        wait_until(self.is_rolled_out, f"{self.name} is rolled out", 90, details=self.describe)

    def describe(self) -> str:
        return self.namespace.kubectl("get", "pods,nodes", "-o", "wide", check=False).output

    def visitors(self, ports: Sequence[int], rate: int) -> Load:
        """Returns a load of `rate` requests per second to each of these ports of each host."""
        targets = list(itertools.product(self._hosts, ports))
        return Load(lambda number: self._get(*targets[number % len(targets)]), rate * len(targets))

    def _get(self, host: Host, port: int) -> Response:
        response = http_get(host.public_address, port, host=self.host_name, timeout=PATIENCE)
        return Response(response.status, f"{host.name}:{port} {response.text}")
