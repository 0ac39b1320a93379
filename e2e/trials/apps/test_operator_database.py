"""A project with the custom resource of a database operator.

The resource owns its claims, so the garbage collector deletes them with the resource
(cloudnative-pg/cloudnative-pg#8442).
"""

from collections.abc import Iterator

import pytest

from lab.app import App
from lab.waiting import assert_stays, wait_until
from trials.apps.database_operator import DatabaseOperator, web_manifest

# Time in which the garbage collector would begin to delete a claim.
COLLECTION_SECONDS = 5


@pytest.fixture
def operator(app: App) -> Iterator[DatabaseOperator]:
    with DatabaseOperator(app.namespace) as operator:
        yield operator


@pytest.fixture
def volume(app: App, operator: DatabaseOperator) -> str:
    """Deploys a project with a database that has data. Returns the name of its volume."""
    app.write("web.yaml", web_manifest())
    app.write("db.yaml", operator.database())
    deploy_first_release(app)

    operator.write_rows("orders")
    return app.namespace.volume_name("db-1")


def assert_volume_stays(app: App, volume: str) -> None:
    """Asserts that the claim of the database keeps its volume, and is not being deleted."""

    def bound_volume() -> str | None:
        claim = app.namespace.api.find(app.namespace.path("persistentvolumeclaims/db-1"))
        if claim is None or "deletionTimestamp" in claim["metadata"]:
            return None
        return claim["spec"].get("volumeName")

    assert_stays(bound_volume, volume, COLLECTION_SECONDS)


def wait_for_phase(app: App, phase: str) -> None:
    path = app.namespace.path(f"apps/{app.name}", "orlop.dev/v1")
    api = app.namespace.api
    wait_until(lambda: api.get(path)["status"]["phase"] == phase, f"the App is {phase}", 180)


def deploy_first_release(app: App) -> None:
    """Deploys the project, and shortens the observation, for which manifests have no setting."""
    app.deploy("--wait=ready")
    patch = '{"spec": {"rollout": {"observationSeconds": 1}}}'
    app.namespace.orlop("patch", f"app/{app.name}", "--type=merge", "-p", patch)
    wait_for_phase(app, "Succeeded")


@pytest.mark.gate
def test_rollback(app: App, operator: DatabaseOperator) -> None:
    """An automatic rollback does not delete a database that existed before the release."""
    app.namespace.apply(operator.database())
    app.write("web.yaml", web_manifest())
    deploy_first_release(app)
    operator.write_rows("orders")
    volume = app.namespace.volume_name("db-1")

    app.write("db.yaml", operator.database())
    app.write("web.yaml", web_manifest("exit 1"))
    failed = app.deploy(check=False)
    wait_for_phase(app, "RolledBack")

    assert_volume_stays(app, volume)
    assert operator.read_rows() == "orders"
    assert "Database/db is kept" in failed.output

    # The App no longer owns the database, so removing the App does not delete it either.
    database = app.namespace.api.get(f"{operator.databases}/db")
    assert not database["metadata"].get("ownerReferences")


@pytest.mark.xfail(
    raises=AssertionError,
    reason="the plan of a deployment does not see the claims that a removed object owns",
)
def test_removed(app: App, volume: str) -> None:
    """Without --yes, a deployment deletes no data."""
    (app.folder / "db.yaml").unlink()
    app.deploy(check=False)

    assert_volume_stays(app, volume)


@pytest.mark.xfail(
    raises=AssertionError,
    reason="`compose down` deletes the owner of a claim, and the garbage collector the claim",
)
def test_down(app: App, volume: str) -> None:
    """Without --volumes, `compose down` deletes no data."""
    app.compose("-p", app.name, "down", check=False)

    assert_volume_stays(app, volume)


@pytest.mark.xfail(
    raises=AssertionError, reason="a rollout ignores the conditions of custom resources"
)
@pytest.mark.usefixtures("volume")
def test_broken(app: App, operator: DatabaseOperator) -> None:
    """A release fails if its custom resource stays Ready=False with a crashing pod."""
    app.write("db.yaml", operator.database(script="exit 1"))

    assert not app.deploy(check=False, timeout=400).ok
