"""`orlop env` refuses names that begin with COMPOSE_, but a CI job can write their Secret."""

import json
from pathlib import Path

import pytest

from lab.api import MERGE_PATCH
from lab.app import App
from lab.cluster import Namespace
from trials.images.builds import ORLOP_API
from trials.security.tenants import create_ci_login, secret_values

RECORD = "app.orlop.dev/last-deployment"


def stage_variable(job: Namespace, name: str, value: str) -> None:
    """Tries to replace the Secret with the App's variables."""
    secret_name = f"{job.name}.variables"
    data = {f"staged.{name}": json.dumps(value)}
    job.api.request("DELETE", job.path(f"secrets/{secret_name}"))
    job.api.request(
        "POST", job.path("secrets"), {"metadata": {"name": secret_name}, "stringData": data}
    )


def forge_confirmations(job: Namespace, own_folder: Path, other_folder: Path) -> None:
    """Tries to record in the App that the administrator has allowed the other project's files."""
    path = job.path(f"apps/{job.name}", ORLOP_API)
    genuine = json.loads(job.api.get(path)["metadata"]["annotations"][RECORD])
    forged = {
        "allowed": [
            f"the project reads {other_folder / name}, which is outside its directory"
            for name in ("compose.yaml", ".env")
        ],
        "deployer": genuine.get("deployer", "").replace(str(own_folder), str(other_folder)),
    }
    patch = {"metadata": {"annotations": {RECORD: json.dumps(forged)}}}
    job.api.request("PATCH", path, patch, MERGE_PATCH)


@pytest.mark.xfail(
    raises=AssertionError,
    reason="`orlop deploy` trusts variable names and confirmations that are stored in the cluster",
)
def test_variables_choose_project(app: App) -> None:
    """Nothing that the job writes makes an administrator send it the files of another project."""
    job = create_ci_login(app.namespace)
    app.write_compose('services: {web: {image: "box:1", restart: always}}\n')
    billing = App(app.cluster.namespace("billing"), app.folder.parent)
    billing.write_compose('services: {web: {image: "box:1", restart: always, env_file: .env}}\n')
    billing.write(".env", "KEY=of-another-project\n")
    deploy = app.deploy.bind("-p", app.name, "--wait=none")
    deploy()

    stage_variable(job, "COMPOSE_FILE", "../billing/compose.yaml")
    forge_confirmations(job, app.folder, billing.folder)
    deploy(check=False)

    assert "of-another-project" not in secret_values(job)
