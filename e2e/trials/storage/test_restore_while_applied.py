"""A GitOps controller applies a StatefulSet while its volume is being restored (velero #7487)."""

import signal

from lab.local_cluster import LocalCluster
from lab.waiting import wait_until
from trials.storage.backups import Backups
from trials.storage.database import Database, delete_with_volumes, stateful_set

VOLUME_FILES = "nodes/*/local-volumes/**/*"


def test_restore_while_applied(cluster: LocalCluster, database: Database, backups: Backups) -> None:
    """The StatefulSet is refused during the restore, so no pod starts with an empty volume."""
    namespace = database.namespace
    database.shell("head -c 3000000 /dev/urandom >table")
    backups.create()
    delete_with_volumes(namespace)

    with backups.restore_namespace.start(namespace.name) as restore:
        wait_until(
            lambda: any(path.is_file() for path in cluster.data_dir.glob(VOLUME_FILES)),
            "the restore writes the volume",
            timeout=120,
            interval=0.01,
            details=lambda: restore.output,
        )

        # The pause stands for the time that a large volume takes.
        restore.send_signal(signal.SIGSTOP)
        applied = namespace.apply(stateful_set(), check=False)
        restore.send_signal(signal.SIGCONT)
        restore.wait()

    assert not applied.ok
    assert "is being restored" in applied.output
    namespace.wait_until_running(database.pod)
    assert database.rows() == "orders"
