"""A search in 60 MB of logs on three nodes, before and after their pods are deleted.

ORLOP_TRIAL_LOG_MB sets another size. The search must then take at most 5 s, which an optimised
binary achieves for 1 GB.

https://github.com/stern/stern/issues/311: lines are lost when a log is rotated.
https://github.com/grafana/loki/issues/15666: lines are doubled when a file is moved.
https://github.com/grafana/loki/issues/2272: lines of 25 KB are lost.
"""

import json
import os
import time
import urllib.parse

from lab import images
from lab.api import Object
from lab.cluster import Namespace
from lab.commands import Result
from lab.local_cluster import LocalClusters
from lab.waiting import assert_becomes

MEGABYTES = int(os.environ.get("ORLOP_TRIAL_LOG_MB", "60"))
PODS = ["writer-1", "writer-2", "writer-3"]
MARKS = 10
LONG_LINE = f"long {'y' * 25000} end"

# A line of the filler has 200 bytes in the file. The pauses make the script outlast a rotation.
SCRIPT = rf"""
for mark in $(seq {MARKS}); do
  yes {"x" * 159} | head -n {MEGABYTES * 5000 // len(PODS) // MARKS}
  echo mark $mark
  sleep 1.5
done
echo "long $(head -c 25000 /dev/zero | tr '\0' y) end"
"""


def write_logs(namespace: Namespace) -> None:
    """Runs `SCRIPT` to its end, in a pod on each node."""
    container = {"name": "main", "image": images.BOX, "command": ["sh", "-c", SCRIPT]}
    for name, node in zip(PODS, namespace.cluster.node_addresses(), strict=True):
        metadata = {"name": name, "labels": {"app": "writer"}}
        spec = {"nodeName": node, "restartPolicy": "Never", "containers": [container]}
        namespace.api.create(namespace.path("pods"), {"metadata": metadata, "spec": spec})

    assert_becomes(
        lambda: [pod["status"]["phase"] for pod in namespace.pods()],
        ["Succeeded"] * len(PODS),
        timeout=60 + MEGABYTES // 4,
    )


def search_path(namespace: Namespace, pod: str, query: Object) -> str:
    """Returns the path of a search. The pod "-" stands for all pods."""
    return namespace.path(f"pods/{pod}/log?search={urllib.parse.quote(json.dumps(query))}")


def search(namespace: Namespace, **query: object) -> list[Object]:
    """Returns the matching lines of all pods, and asserts that the search was complete."""
    output = namespace.kubectl("get", "--raw", search_path(namespace, "-", query)).stdout
    records = [json.loads(line) for line in output.splitlines()]
    assert [record for record in records if record["type"] != "line"] == [{"type": "end"}]
    return records[:-1]


def assert_finds_each_line(namespace: Namespace) -> None:
    lines = search(namespace, selector="app=writer", pattern="^mark|^long y+ end$")

    marks = [f"mark {number}" for number in range(1, MARKS + 1)]
    for pod in PODS:
        assert [line["text"] for line in lines if line["pod"] == pod] == [*marks, LONG_LINE]

    whole_seconds = [line["time"][:19] for line in lines]
    assert whole_seconds == sorted(whole_seconds)


def test_log_search(clusters: LocalClusters) -> None:
    """Each line is found once, whole and in order, and only by users who may read its pod's log."""
    # So many logs could displace the logs of other tests in the shared cluster.
    namespace = clusters.start().create_namespace()
    write_logs(namespace)
    assert_finds_each_line(namespace)

    namespace.kubectl("delete", "pods", *PODS)
    began = time.monotonic()
    assert_finds_each_line(namespace)
    seconds = time.monotonic() - began
    print(f"search in {MEGABYTES} MB of logs: {seconds:.1f} s")
    if "ORLOP_TRIAL_LOG_MB" in os.environ:
        assert seconds <= 5

    last_lines = search(namespace, pattern="^mark", tail=2)
    assert len(last_lines) == 2 * len(PODS)
    assert last_lines[-1]["text"] == f"mark {MARKS}"

    # A role that names the pod "-" does not grant the logs of all pods.
    names = [f"--resource-name={PODS[0]}", "--resource-name=-"]
    namespace.kubectl("create", "role", "named", "--verb=get", "--resource=pods/log", *names)
    namespace.kubectl("create", "rolebinding", "named", "--role=named", "--user=ann")

    def search_as_ann(pod: str) -> Result:
        path = search_path(namespace, pod, {"pattern": "^mark"})
        return namespace.kubectl("get", "--raw", path, "--as=ann", check=False)

    assert_becomes(lambda: search_as_ann(PODS[0]).status, 0, 10)
    assert search_as_ann(PODS[0]).stdout.count("mark") == MARKS
    assert "forbidden" in search_as_ann("-").stderr.lower()
