"""A namespace was deleted by mistake, and a finalizer keeps it Terminating.

The newest backup is from that time (velero #4726).
"""

from lab.waiting import assert_becomes, wait_until
from trials.storage.backups import Backups, backup_id
from trials.storage.database import Database, delete_with_volumes


def test_restore_terminating_namespace(database: Database, backups: Backups) -> None:
    """The restore of a half-deleted namespace fails, and points to an earlier backup."""
    namespace = database.namespace
    api = namespace.api
    blocker = {"metadata": {"name": "blocker", "finalizers": ["example.com/operator"]}}
    api.create(namespace.path("configmaps"), blocker)
    earlier_backup = backup_id(backups.create())

    delete_with_volumes(namespace, wait_for_namespace=False)
    backups.create()
    api.patch(namespace.path("configmaps/blocker"), {"metadata": {"finalizers": None}})
    wait_until(
        lambda: not api.find(f"/api/v1/namespaces/{namespace.name}"), "the namespace is gone"
    )

    result = backups.restore_namespace(namespace.name, check=False)
    assert not result.ok
    assert "--backup" in result.output

    backups.restore_namespace(namespace.name, "--backup", earlier_backup)
    assert_becomes(database.rows, "orders", interval=1)
