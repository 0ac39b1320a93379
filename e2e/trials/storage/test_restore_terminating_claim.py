"""A claim that is deleted by mistake stays Terminating while its pod runs (velero #4726)."""

import pytest

from trials.storage.backups import Backups
from trials.storage.database import Database, delete_with_volumes


@pytest.mark.gate
def test_restore_terminating_claim(database: Database, backups: Backups) -> None:
    """Data that was reported as backed up is restored, or the restore fails and names the claim."""
    namespace = database.namespace
    namespace.kubectl("delete", "pvc", database.claim, "--wait=false")
    assert f"backed up {namespace.name}/{database.claim}" in backups.create().output
    delete_with_volumes(namespace)

    result = backups.restore_namespace(namespace.name, check=False)
    if result.ok:
        namespace.wait_until_running(database.pod)
        assert database.rows() == "orders", result
    else:
        assert database.claim in result.output
