"""One bit of an old file has changed in the repository, and all backups share that file.

restic restores the other files (restic#1403).
"""

import re
import shlex

from lab.cluster import Cluster
from lab.waiting import assert_becomes, eventually
from trials.storage.backups import Backups, backup_id, flip_bit, largest_pack
from trials.storage.database import Database, delete_with_volumes


def test_restore_damaged_file(database: Database, backups: Backups) -> None:
    """The intact files can be restored, by the command or with a flag that its error names."""
    database.shell("head -c 3000000 /dev/urandom >old-photo")
    backups.create()
    flip_bit(largest_pack(backups.folder))
    database.shell("rm rows")

    restore = backups.restore_data.bind(*database.restore_arguments)
    result = restore(check=False)
    for flag in sorted(set(re.findall(r"--[a-z-]+", result.output))):
        restore(flag, check=False)

    for attempt in eventually(8, interval=2):
        with attempt:
            assert database.rows() == "orders", result
    assert not result.ok
    assert "old-photo" in result.output


def test_advice(cluster: Cluster, database: Database, backups: Backups) -> None:
    """The restore leaves out the whole file, keeps the replaced data, and names an intact copy."""
    database.shell("echo small >photo; ln photo link")
    intact = backup_id(backups.create())
    database.shell("head -c 800000 /dev/urandom >photo")
    backups.create()
    backups.create()
    flip_bit(largest_pack(backups.folder))

    result = backups.restore_data(*database.restore_arguments, "--skip-damaged", check=False)
    assert result.status == 3, result
    for name in ("photo", "link"):
        assert re.search(rf'damaged: "/{name}" .* intact is {intact}', result.output), result
        assert name not in database.shell("ls")
    assert database.rows() == "orders"
    assert len(database.kept_files()) == 1

    (command,) = re.findall(r"`orlop (backup restore-data [^`]*)`", result.output)
    cluster.orlop(*shlex.split(command))
    database.namespace.orlop("get", "pvc", f"{database.claim}-{intact}")


def test_next_backup(database: Database, backups: Backups) -> None:
    """A backup stores again what a restore could not read, and what it cannot read itself."""
    checksum = database.shell("head -c 800000 /dev/urandom >photo; md5sum photo")
    first = backup_id(backups.create())
    flip_bit(largest_pack(backups.folder))
    assert not backups.restore_data(*database.restore_arguments, check=False).ok
    backups.create("--keep", "2")

    backups.verify()
    backups.restore_data(*database.restore_arguments, "--backup", first)
    assert database.shell("md5sum photo") == checksum

    # The small packs hold the directories.
    backups.create()
    for pack in backups.folder.glob("data/*/*"):
        if (size := pack.stat().st_size) < 10000:
            pack.write_bytes(bytes(size))
    backups.create()
    backups.verify("--latest")


def test_namespace(cluster: Cluster, database: Database, backups: Backups) -> None:
    """A refused restore locks nothing, and a damaged index costs no further file."""
    name = database.namespace.name
    database.shell("head -c 800000 /dev/urandom >photo")
    backups.create()
    for file in [largest_pack(backups.folder), *backups.folder.glob("index/*")]:
        flip_bit(file)
    delete_with_volumes(database.namespace)

    result = backups.restore_namespace(name, check=False)
    assert result.status == 1
    assert re.search(r'"/photo" .* no other backup has it', result.output), result
    assert not cluster.orlop("get", "namespace", name, check=False).ok

    result = backups.restore_namespace(name, "--skip-damaged", check=False)
    assert result.status == 3, result
    assert_becomes(database.rows, "orders", 60)
