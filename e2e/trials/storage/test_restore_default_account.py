"""Pull secrets are usually added to the ServiceAccount `default`.

A controller creates that account as soon as the namespace exists, so Velero merges it with the
account in the backup.
"""

from trials.storage.backups import Backups
from trials.storage.database import Database, delete_with_volumes

SETTINGS = {"imagePullSecrets": [{"name": "registry"}], "automountServiceAccountToken": False}


def test_restore_default_account(database: Database, backups: Backups) -> None:
    """`restore-namespace` restores the settings of the ServiceAccount `default`."""
    namespace = database.namespace
    path = namespace.path("serviceaccounts/default")
    namespace.api.patch(path, SETTINGS)
    backups.create()
    delete_with_volumes(namespace)

    # Otherwise the restore could be faster than the controller, and would have nothing to merge.
    namespace.cluster.create_namespace(namespace.name)
    backups.restore_namespace(namespace.name)

    account = namespace.api.get(path)
    assert {field: account.get(field) for field in SETTINGS} == SETTINGS
