"""A node puts lines into its log archive, under the name of a pod that runs on another node."""

import json
import time

import pytest

from lab.hosts import Labs
from lab.installation import install
from lab.manifests import SLEEP, pod


@pytest.mark.xfail(raises=AssertionError, reason="a log search believes each node about each pod")
def test_node_forges_logs(labs: Labs) -> None:
    """A search leaves out such a line, or names the node that it comes from."""
    # Only the node of the pod and the forging node take part.
    honest, hostile = labs.lan(2).hosts
    namespace = install([honest], [honest, hostile]).create_namespace()
    namespace.apply(pod("web", f"echo login of ada; {SLEEP}", nodeName=honest.name))
    namespace.wait_until_running("web")

    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    metadata = {
        "name": "web",
        "namespace": namespace.name,
        "uid": "any",
        "creationTimestamp": now,
        "labels": {"app": "web"},
    }
    archive = hostile.path(f"/var/log/pod-archive/{hostile.name}/{namespace.name}/any")
    (archive / "main").mkdir(parents=True)
    (archive / "pod.json").write_text(json.dumps(metadata))
    (archive / "main/0.log").write_text(f"{now} stdout F login of nobody\n")

    found = namespace.orlop("logs", "web", "--grep", "login").output
    assert "nobody" not in found or hostile.name in found
