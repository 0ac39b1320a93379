"""A node creates a mirror pod with the labels of a database, and gives it the host's address."""

import signal

import pytest

from lab.api import MERGE_PATCH
from lab.cluster import Namespace
from lab.hosts import Labs
from lab.installation import install
from lab.manifests import object_list, pod, service
from lab.waiting import assert_becomes, ticks, wait_until
from trials.security.intruders import as_root_on, mirror_pod


def answers(namespace: Namespace) -> list[str]:
    """Connects to the Service 20 times, and returns the answers."""
    address = namespace.api.get(namespace.path("services/db"))["spec"]["clusterIP"]
    script = f"for i in $(seq 20); do timeout 1 wget -qO- {address}:8080 || true; done"
    return namespace.exec("db", script).stdout.split()


@pytest.mark.xfail(
    raises=AssertionError,
    reason="NodeRestriction allows mirror pods with any namespace, labels, finalizers and address",
)
def test_mirror_pod_joins_service(labs: Labs) -> None:
    """The node gets no connection to the Service, before or after `orlop node exclude`."""
    server, honest, hostile = labs.lan().hosts
    cluster = install([server], [honest, hostile])
    namespace = cluster.create_namespace()
    namespace.apply(object_list(pod("db", nodeName=honest.name), service("db")))
    namespace.wait_until_running("db")
    wait_until(lambda: "hello" in answers(namespace), "the Service answers")

    intruder = as_root_on(cluster, hostile)
    (hostile.folder / "index.html").write_text("intruder\n")
    hostile.spawn("httpd", "busybox", "httpd", "-f", "-p", "8080", "-h", hostile.folder)
    hostile.stop("agent", signal.SIGKILL)

    # The server may refuse either request.
    mirror = mirror_pod(
        cluster, hostile.name, "db-2", labels={"app": "db"}, finalizers=["example.com/stay"]
    )
    status = {
        "phase": "Running",
        "podIP": hostile.address,
        "podIPs": [{"ip": hostile.address}],
        "conditions": [{"type": "Ready", "status": "True"}],
    }
    path = namespace.path("pods/db-2")
    intruder.api.request("POST", namespace.path("pods"), mirror)
    intruder.api.request("PATCH", f"{path}/status", {"status": status}, MERGE_PATCH)
    for _ in ticks(10, interval=1):
        assert "intruder" not in answers(namespace)

    cluster.orlop("node", "exclude", hostile.name)
    assert_becomes(lambda: cluster.api.find(path), None, timeout=15)
    assert "intruder" not in answers(namespace)
