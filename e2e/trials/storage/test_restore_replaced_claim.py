"""A claim was deleted, and its StatefulSet has created an empty claim (velero #7487, #1717)."""

from lab.cluster import Namespace
from lab.waiting import assert_becomes, wait_until
from trials.storage.backups import Backups
from trials.storage.database import Database


def test_restore_replaced_claim(namespace: Namespace, database: Database, backups: Backups) -> None:
    """`restore-namespace --overwrite` restores the data, or fails and names the claim."""
    backups.create()
    namespace.kubectl("delete", "pvc", database.claim, "--wait=false")
    namespace.kubectl("delete", "pod", database.pod)
    wait_until(
        lambda: namespace.exec(database.pod, "test ! -e /data/rows", check=False).ok,
        "the database runs with an empty volume",
        interval=1,
    )

    result = backups.restore_namespace(namespace.name, "--overwrite", check=False)
    if result.ok:
        assert_becomes(database.rows, "orders", timeout=15)
    else:
        assert database.claim in result.output
