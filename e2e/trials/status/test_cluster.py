"""A cluster with each health, from the best to the worst, and the formats of the output."""

import json
import time

from lab.api import Object
from lab.cluster import Cluster, Namespace
from lab.local_cluster import LocalClusters
from lab.manifests import deployment, manifest, pod_spec
from lab.waiting import eventually
from trials.status.guide import (
    OPTIONAL_SECTIONS,
    Check,
    Status,
    example,
    fields,
    finding,
    no_finding,
    overall,
    summary,
)

WIDGETS = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""
WIDGET = """
apiVersion: example.com/v1
kind: Widget
metadata: {name: widget}
status: {conditions: [{type: Ready, status: 'False'}]}
"""


def test_cluster(clusters: LocalClusters) -> None:
    """The healths, exit statuses and formats of `orlop status` are as the guide says."""
    # With more than 20 nodes, the text format leaves out the healthy nodes.
    cluster = clusters.start(nodes=21, hollow=True)
    namespace = cluster.create_namespace()
    status = Status(cluster.orlop)

    check_healthy(cluster, status)
    check_warning(cluster, status)

    namespace.apply(deployment("starts", pod_spec(), minReadySeconds=500))
    status.shows({"`progressing`": [overall("progressing")]})

    Status(cluster.orlop, "--as", "nobody").shows(
        {
            "`unknown`": [
                overall("unknown"),
                finding("servers", "unknown", "", "^Forbidden"),
                fields("servers", counts={}),
            ]
        }
    )

    check_json_example(cluster, status)
    limited = Status(cluster.orlop, "-n", namespace.name)
    limited.shows({"`-n NAMESPACE` limits": [summary("jobs", "^none$")]})

    check_problems(namespace, status)
    assert cluster.orlop("status", "--kubeconfig", "/missing", check=False).status == 1
    assert cluster.orlop("status", "--missing", check=False).status == 2


def warning_event(name: str, minutes_ago: int) -> Object:
    last_seen = time.gmtime(time.time() - 60 * minutes_ago)
    return {
        "metadata": {"name": name},
        "involvedObject": {"kind": "Node", "name": "node-1"},
        "type": "Warning",
        "reason": name,
        "lastTimestamp": time.strftime("%Y-%m-%dT%H:%M:%SZ", last_seen),
    }


def check_healthy(cluster: Cluster, status: Status) -> None:
    def is_minimal(report: Object) -> bool:
        return OPTIONAL_SECTIONS.isdisjoint(report["sections"])

    cluster.orlop("delete", "events", "--all", "--all-namespaces")
    cluster.api.create("/api/v1/namespaces/default/events", warning_event("recent", 10))
    cluster.api.create("/api/v1/namespaces/default/events", warning_event("earlier", 20))
    assert cluster.api.find("/api/v1/namespaces/kube-system/services/kube-dns")

    status.shows(
        {
            "`healthy`": [overall("healthy"), Check(None, "no optional section", is_minimal)],
            "Events of the last 15 minutes only explain other findings": [
                fields("warnings", counts={"total": 1}, health="healthy")
            ],
            "`kube-dns` needs no endpoints": [no_finding("services", "kube-dns")],
        }
    )


def check_warning(cluster: Cluster, status: Status) -> None:
    cluster.orlop("cordon", "node-7")
    status.shows(
        {
            "`warning`": [overall("warning")],
            "Cordoned is a warning": [finding("nodes", "warning", "node-7", "^Cordoned")],
            "A notice is a warning": [finding("problems", "warning", "node-7", "^Cordoned")],
        }
    )

    status.prints(r"MEMORY REQUESTS\n  node-7 +Ready,Cordoned .*\n  20 nodes are not shown")
    Status(cluster.orlop, "--all-nodes").prints(r"MEMORY REQUESTS\n(  node-\d+ .*\n){21}")


def check_json_example(cluster: Cluster, status: Status) -> None:
    template = {"spec": pod_spec(restartPolicy="Never", schedulingGates=[{"name": "never"}])}
    job = manifest("batch/v1", "Job", "nightly", {"activeDeadlineSeconds": 1, "template": template})
    cluster.create_namespace("web").apply(job)
    status.shows({"`problem`": [overall("problem")]})

    expected = json.loads(example("{"))
    for attempt in eventually(interval=1):
        # The example has only one section, and only the start of its message.
        report = status.report()
        jobs = report["sections"]["jobs"]
        for entry in jobs["findings"]:
            entry["message"] = entry["message"].partition(" (")[0]

        with attempt:
            assert report | {"time": expected["time"], "sections": {"jobs": jobs}} == expected


def check_problems(namespace: Namespace, status: Status) -> None:
    namespace.apply(WIDGETS)
    namespace.orlop("wait", "crd/widgets.example.com", "--for", "condition=Established")
    namespace.apply(WIDGET)
    system = namespace.cluster.namespace("kube-system")
    system.orlop("create", "secret", "generic", "orlop-alerts", "--from-literal=webhook=no-url")
    status.shows(
        {
            "Also objects of other kinds, such as a custom resource with `Ready=False`": [
                finding("problems", "problem", "widget", "Ready=False")
            ],
            "A key is invalid": [finding("alerts", "problem", "receivers", "webhook.*URL")],
        }
    )

    settings = {"webhook": "http://127.0.0.1:1/", "delay-seconds": "0"}
    system.api.patch(system.path("secrets/orlop-alerts"), {"stringData": settings})
    refused = finding("alerts", "problem", "receivers", "webhook.*(connect|refused)")
    status.shows({"A receiver fails": [refused]})
