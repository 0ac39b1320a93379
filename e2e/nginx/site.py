"""A cluster whose Ingresses lead to servers in the test's process."""

import json
from collections.abc import Mapping

from lab import manifests
from lab.api import Object
from lab.cluster import Cluster
from lab.commands import run

ANNOTATION_PREFIX = "nginx.ingress.kubernetes.io/"
PATH_TYPES = {"~": "ImplementationSpecific", "=": "Exact", "/": "Prefix"}


class Site:
    """The namespace `default` of a cluster, and the gateway of its first node."""

    def __init__(self, cluster: Cluster) -> None:
        self.orlop = cluster.orlop
        self.gateway = cluster.node_addresses()["node-1"]
        # The address of the test, as the gateway sees it.
        self.test_address: str = run("ip", "-j", "route", "get", self.gateway).json()[0]["prefsrc"]

    def apply(self, *objects: Object) -> None:
        self.orlop("apply", "-f", "-", stdin=json.dumps(manifests.object_list(*objects)))

    def add_service(self, name: str, *ports: int) -> None:
        """Creates a Service whose endpoints are ports of the test."""
        self.apply(*manifests.external_service(name, self.test_address, *ports))


def ingress(
    name: str,
    host: str,
    paths: Mapping[str, str],
    annotations: Mapping[str, str],
    tls: bool = False,
) -> Object:
    """Returns an Ingress of the class nginx. `paths` maps paths to Services; see `PATH_TYPES`."""
    routes = [
        {
            "path": path.lstrip("~="),
            "pathType": PATH_TYPES[path[0]],
            "backend": {"service": {"name": service, "port": {"number": 80}}},
        }
        for path, service in paths.items()
    ]
    spec = {"ingressClassName": "nginx", "rules": [{"host": host, "http": {"paths": routes}}]}
    if tls:
        spec["tls"] = [{"hosts": [host], "secretName": "tls"}]

    prefixed = {ANNOTATION_PREFIX + key: value for key, value in annotations.items()}
    return manifests.manifest("networking.k8s.io/v1", "Ingress", name, spec, annotations=prefixed)


def secret(name: str, data: Mapping[str, str]) -> Object:
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data}
