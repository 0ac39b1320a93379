"""Celery and Sidekiq exit with 0 after SIGTERM. Their service often has no `restart`."""

import pytest

from lab.app import App
from lab.waiting import assert_becomes
from trials.apps.services import is_running, pod_uids

PROJECT = """
services:
  worker: {image: "box:1", command: [sh, -c, "trap 'exit 0' TERM; sleep 3600 & wait"]}
"""


@pytest.mark.gate
def test_worker_after_eviction(app: App) -> None:
    """A worker that a drain has evicted runs again."""
    app.write_compose(PROJECT)
    app.deploy()
    [name] = app.pod_names("worker")
    evicted = pod_uids(app, "worker")

    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    app.cluster.api.create(app.namespace.path(f"pods/{name}/eviction"), eviction)

    assert_becomes(lambda: len(pod_uids(app, "worker") - evicted), 1, 15)
    assert_becomes(lambda: is_running(app, "worker"), True)
