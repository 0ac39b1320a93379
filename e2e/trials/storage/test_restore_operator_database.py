"""The claims and the pods of a database belong to a custom resource, as with CloudNativePG."""

import pytest

from lab.app import App
from lab.cluster import Namespace
from trials.apps.database_operator import DatabaseOperator, claim_manifest, web_manifest
from trials.storage.backups import Backups

# With data, the database needs 20 seconds to become ready.
SLOW_START = "[ -e /data/rows ] && usleep 20000000; exec sleep infinity"


@pytest.mark.xfail(
    raises=AssertionError, reason="The search for the claims of an App ignores owner references."
)
def test_app(app: App, backups: Backups) -> None:
    """`restore-data` of an App also restores its database, or fails and names that claim."""
    with DatabaseOperator(app.namespace) as operator:
        app.write("uploads.yaml", claim_manifest("uploads"))
        app.write("web.yaml", web_manifest(claim="uploads"))
        app.write("db.yaml", operator.database())
        app.deploy()
        operator.write_rows("orders")
        backups.create()
        operator.write_rows("damage")

        result = backups.restore_data(f"app/{app.name}", "-n", app.name, check=False)
        if result.ok:
            assert operator.read_rows() == "orders", result
        else:
            assert "db-1" in result.output


@pytest.mark.xfail(
    raises=AssertionError,
    reason="A restore waits for three kinds of workloads, not for the pods that it has stopped.",
)
def test_waits(namespace: Namespace, backups: Backups) -> None:
    """`restore-data` ends when the pods that it has stopped are ready again."""
    with DatabaseOperator(namespace) as operator:
        namespace.apply(operator.database(script=SLOW_START))
        operator.write_rows("orders")
        backups.create()
        operator.write_rows("damage")

        result = backups.restore_data("pvc/db-1", "-n", namespace.name)
        assert operator.is_ready(), result
