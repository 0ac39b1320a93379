"""A team keeps its own Traefik."""

import pytest

from lab.local_cluster import LocalClusters
from lab.manifests import object_list, pod, service
from lab.waiting import eventually

NETWORKING = "networking.k8s.io/v1"
INGRESS = """
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: traefik}
spec: {controller: traefik.io/ingress-controller}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec: {ingressClassName: traefik, defaultBackend: {service: {name: web, port: {number: 8080}}}}
"""


@pytest.mark.xfail(
    raises=AssertionError,
    reason="an Ingress of another controller counts as not observed, so the health is unknown",
)
def test_other_ingress_controller(clusters: LocalClusters) -> None:
    """An Ingress that another controller has given an address leaves the cluster healthy."""
    cluster = clusters.start()
    namespace = cluster.create_namespace()
    namespace.apply(object_list(pod("web"), service("web")))
    namespace.apply(INGRESS)
    namespace.wait_until_running("web")

    status = {"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}}
    cluster.api.patch(namespace.path("ingresses/web/status", NETWORKING), {"status": status})

    for attempt in eventually(15, interval=5):
        with attempt:
            result = cluster.orlop("status", check=False)
            assert result.status == 0, result.output
