"""A user deploys the output of `helm template`, which includes the hook for the uninstallation."""

import json

import pytest

from lab import manifests
from lab.app import App


@pytest.mark.xfail(
    raises=AssertionError,
    reason="`deploy` ignores the annotation helm.sh/hook, and runs each Job of the manifests",
)
def test_helm_delete_hook(app: App) -> None:
    """A Job with the hook pre-delete is left out or refused. Helm and Argo CD do not run it."""
    web = manifests.deployment("web", manifests.pod_spec())
    hook = manifests.manifest(
        "batch/v1",
        "Job",
        "uninstall",
        manifests.job_spec("echo drop database"),
        annotations={"helm.sh/hook": "pre-delete"},
    )
    app.write("web.yaml", json.dumps(web))
    app.write("hook.yaml", json.dumps(hook))

    result = app.deploy("--wait=ready", check=False)
    assert app.pod_names("uninstall") == []
    assert result.ok or "pre-delete" in result.output
