"""A user copies the folder `manifests` of k3s, with a HelmChart that installs the application."""

import json

import pytest

from lab.local_cluster import LocalClusters
from lab.manifests import manifest
from lab.waiting import eventually

HELM_CHART = manifest("helm.cattle.io/v1", "HelmChart", "blog", {"chart": "blog"})


@pytest.mark.xfail(
    raises=AssertionError,
    reason="a manifest that cannot be applied causes only an event, which does not affect health",
)
def test_k3s_manifest_fails(clusters: LocalClusters) -> None:
    """A manifest that cannot be applied is a problem."""
    cluster = clusters.start(hollow=True)
    folder = cluster.data_dir / "manifests"
    folder.mkdir(exist_ok=True)

    (folder / "blog.yaml").write_text(json.dumps(HELM_CHART))

    for attempt in eventually(90, interval=10):
        with attempt:
            result = cluster.orlop("status", check=False)
            assert result.status == 4, result.output
