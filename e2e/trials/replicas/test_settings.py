"""The ways to ask for a replica, and to end it.

A replica that has ended must give its space back (longhorn#2461).
"""

import re

import pytest

from lab import manifests
from lab.app import App
from lab.cluster import Namespace
from lab.local_cluster import LocalCluster
from lab.waiting import eventually
from trials.replicas.claims import Claim
from trials.replicas.files import assert_data_only_on, files_of_volume
from trials.replicas.workloads import Workload, deployment_with_claims, start_workload
from trials.status.guide import Status

REPLICATED_CLASS = """
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: replicated}
provisioner: local.orlop.dev
parameters: {replicate: "true"}
volumeBindingMode: WaitForFirstConsumer
"""
PROJECT = """
services:
  db:
    image: box:1
    command: [sleep, infinity]
    stop_grace_period: 1s
    volumes: ["data:/data"]
  cache:
    image: box:1
    command: [sleep, infinity]
    stop_grace_period: 1s
    volumes: ["scratch:/data"]
volumes:
  data: %s
  scratch: {x-orlop: {replicate: false}}
"""


@pytest.mark.gate
def test_claims(cluster: LocalCluster, namespace: Namespace) -> None:
    """An annotation or a class adds a replica without a restart. Its end leaves no file behind."""
    workload = start_workload(namespace, "node-1", annotations={})
    workload.write("orders", mebibytes=4)
    pod = workload.wait_for_pod()
    volume = workload.claim.volume_name()
    assert "replicas" not in cluster.status()["sections"]

    annotate = namespace.orlop.bind("annotate", "pvc", "data", "--overwrite")
    result = annotate("orlop.dev/replicate=yes")
    assert "Warning" in result.output
    assert "if-possible" in result.output

    annotate("orlop.dev/replicate=true")
    assert_data_only_on(cluster, volume, "node-1", workload.claim.wait_until_protected().replica)

    annotate("orlop.dev/replicate=false")
    assert_data_only_on(cluster, volume, "node-1")

    annotate("orlop.dev/replicate=true")
    replica = workload.claim.wait_until_protected().replica
    assert_data_only_on(cluster, volume, "node-1", replica)
    assert workload.running_pod() == pod
    workload.assert_moves_intact(replica)

    namespace.apply(REPLICATED_CLASS)
    namespace.apply(manifests.claim("by-class", storageClassName="replicated"))
    namespace.apply(deployment_with_claims("by-class", ["by-class"]))
    by_class = Workload(namespace, "by-class")
    by_class.wait_for_pod()
    by_class.claim.wait_until_protected()
    volume_by_class = by_class.claim.volume_name()

    namespace.orlop("delete", "deployment,pvc", "--all")
    assert_no_trace(cluster, volume)
    assert_no_trace(cluster, volume_by_class)


def assert_no_trace(cluster: LocalCluster, volume: str) -> None:
    """Asserts that soon no node has a file or an annotation for a volume."""
    for attempt in eventually():
        with attempt:
            assert files_of_volume(cluster, volume) == []
            for node in cluster.api.items("/api/v1/nodes"):
                assert [key for key in node["metadata"]["annotations"] if volume in key] == []


def test_deploy(cluster: LocalCluster, app: App) -> None:
    """`orlop deploy` gives a volume a replica and says so, unless the project turns that off."""
    app.write_compose(PROJECT % "{}")
    plan = app.deploy().output
    assert re.search(r"(?m)get a replica.*: data\)$", plan), plan
    assert "failover: automatic" in plan
    assert "orlop volume failover" in plan

    claim = Claim(app.namespace, "data")
    primary, replica = claim.wait_until_protected()
    Status(cluster.orlop).prints(rf"/data: {primary} → {replica}, \d+ s behind, manual failover$")
    assert Claim(app.namespace, "scratch").status() == {}
    prediction = cluster.orlop("plan", "--lose", primary, check=False).output
    assert re.search(rf"/data moves to {replica}, .* last \d+ s", prediction), prediction
    assert "get a replica" not in app.deploy().output

    # A service without `restart` returns after the move.
    app.namespace.orlop("volume", "move", "data", "--to-node", replica)
    running = [pod for pod in app.pods("db") if pod["status"].get("phase") == "Running"]
    assert [pod["spec"]["nodeName"] for pod in running] == [replica]
    primary = claim.wait_until_protected().primary

    app.write_compose(PROJECT % "{x-orlop: {replicate: false}}")
    app.deploy()
    assert_data_only_on(cluster, claim.volume_name(), primary)
