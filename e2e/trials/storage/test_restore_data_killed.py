"""The laptop loses its connection during a restore, again and again.

Meanwhile a scheduled backup saves the damaged data. The operator repeats the command, which names
no backup.
"""

import logging
import random
import signal
import time

from lab.cluster import Namespace
from lab.commands import Program
from lab.waiting import eventually, wait_until
from trials.storage.backups import Backups
from trials.storage.database import start_database

log = logging.getLogger(__name__)


def is_locked(namespace: Namespace) -> bool:
    metadata = namespace.api.get(f"/api/v1/namespaces/{namespace.name}")["metadata"]
    return "backup.orlop.dev/restoring" in metadata.get("annotations", {})


def kill_after(command: Program, text: str, delay: float) -> None:
    """Runs a command, and kills it `delay` seconds after it has printed `text`."""
    log.info("killing the restore %.2f s after %r", delay, text)
    with command.start() as process:
        wait_until(
            lambda: text in process.output or not process.is_running,
            f"the restore prints {text!r}",
            interval=0.01,
        )
        time.sleep(delay)
    assert process.wait(check=False).status in (0, -signal.SIGKILL)


def test_restore_data_killed(namespace: Namespace, backups: Backups) -> None:
    """`status` shows a killed restore. Repeating it uses the same backup, and can be undone."""
    databases = [start_database(namespace, name) for name in ("db", "files")]
    claims = [database.claim for database in databases]
    backups.create()
    for database in databases:
        database.write("damaged")

    def rows() -> list[str | None]:
        return [database.rows() for database in databases]

    restore = backups.restore_data.bind("-n", namespace.name, *(f"pvc/{name}" for name in claims))
    kill_after(restore, "writing the data", delay=0)
    for attempt in eventually(10, interval=1):
        with attempt:
            assert (
                "restore has not finished" in namespace.cluster.orlop("status", check=False).output
            )
    backups.create()

    # The pods never run on a mix of restored and damaged volumes.
    for _ in range(6):
        if is_locked(namespace):
            kill_after(restore, "plan for", random.uniform(0, 1.5))
            assert set(rows()) != {"orders", "damaged"}
    if is_locked(namespace):
        restore()
    assert rows() == ["orders", "orders"]

    # The backup with the damaged data does not become the default.
    result = restore(check=False)
    assert not result.ok
    assert "--backup" in result.output

    # Exactly the replaced data was kept.
    kept_files = databases[0].kept_files()
    assert len(kept_files) == 1
    assert databases[1].kept_files() == kept_files
    namespace.orlop("volume", "recover", *claims, "--file", kept_files[0])
    assert rows() == ["damaged", "damaged"]
