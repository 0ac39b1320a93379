"""One bit of a volume's data changes in the repository.

Later backups reuse data without reading it (restic #4801).
"""

from pathlib import Path

from lab.alerts import AlertReceiver
from lab.cluster import Cluster
from lab.waiting import eventually
from trials.storage.backups import backup_status, flip_bit, largest_pack
from trials.storage.database import Database
from trials.storage.targets import DirectoryTarget


def assert_verified(cluster: Cluster, timeout: float = 60) -> None:
    for attempt in eventually(timeout, interval=1):
        with attempt:
            status = backup_status(cluster)
            assert "last verified" in status["summary"]
            assert status["health"] == "healthy", status


def test_backup_damaged(cluster: Cluster, database: Database, work: Path) -> None:
    """A scheduled verification finds damaged data and sends an alert, and its advice helps."""
    why = cluster.orlop.bind("why", "backup/schedule")
    verify = cluster.orlop.bind("backup", "verify", "--latest")
    database.shell("head -c 800000 /dev/urandom >table")
    target = DirectoryTarget(cluster, work)
    target.enable("--schedule", "@yearly", "--verify-interval", "5s")
    assert_verified(cluster)

    pack = largest_pack(target.folder)
    with AlertReceiver() as alerts:
        alerts.subscribe(cluster)
        flip_bit(pack)
        for attempt in eventually(interval=1):
            with attempt:
                assert "cannot be restored" in why(check=False).output
        assert database.claim in why(check=False).output
        assert backup_status(cluster)["health"] == "problem"
        for attempt in eventually(100):
            with attempt:
                assert "cannot be restored" in " ".join(alerts.firing())

    # The server's next backup repairs the earlier backup too.
    assert "not reusing" in target.enable("--verify-interval", "168h").output
    cluster.orlop("backup", "verify")

    # With a long interval, only the commands verify the repository.
    earlier_packs = set(target.folder.glob("data/*/*"))
    database.shell("head -c 1200000 /dev/urandom >table")
    cluster.orlop("backup", "create")
    pack = largest_pack(target.folder)
    assert pack not in earlier_packs
    flip_bit(pack)
    result = verify(check=False)
    assert not result.ok
    assert database.claim in result.output

    # A repair of the file ends the problem.
    flip_bit(pack)
    verify()
    assert_verified(cluster, timeout=0)

    # The advised change of the repository also ends it.
    flip_bit(pack)
    assert not verify(check=False).ok
    advice = why(check=False).output
    assert "orlop backup enable --repository LOCATION --recovery-file FILE" in advice
    target.orlop(
        "backup", "enable", "--repository", work / "new", "--recovery-file", work / "new.txt"
    )
    assert_verified(cluster)
