"""A crash loop is explained in each moment, also while the next container is being created."""

import collections

from lab.cluster import Namespace
from lab.manifests import deployment, pod_spec
from lab.waiting import ticks


def test_crash_between_restarts(namespace: Namespace) -> None:
    """The verdict is Broken, or a Notice while the container runs. It is never Unknown."""
    namespace.apply(deployment("web", pod_spec('echo "FATAL: no configuration"; exit 1')))
    question = {"spec": {"resource": "deployments", "namespace": namespace.name, "name": "web"}}

    verdicts = collections.Counter(
        namespace.api.create("/apis/orlop.dev/v1/explanations", question)["status"]["verdict"]
        for _ in ticks(45, interval=0.01)
    )

    assert "Broken" in verdicts
    assert "Unknown" not in verdicts
