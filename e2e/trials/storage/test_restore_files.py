"""Contents of a volume that other products have failed to restore."""

import pytest

from lab.cluster import Namespace
from lab.manifests import DEFAULT_VOLUME_SIZE
from lab.waiting import assert_becomes, eventually
from trials.storage.backups import Backups
from trials.storage.database import Database, start_database
from trials.storage.expansion import expand_claim

LISTING = r"""
find . -name lost+found -prune -o -exec stat -c '%n %F %u:%g %a' {} + | sort
find . -name lost+found -prune -o -type f -exec stat -c '%n %s %h %Y' {} + | sort
find . -name lost+found -prune -o -type f -exec md5sum {} + | sort
find . -name lost+found -prune -o -type l -exec readlink {} \; | od -c
"""

# Pods see a subdirectory of a thin volume, but the root of a volume of at most 64Mi.
each_allocation = pytest.mark.parametrize(
    "size", [pytest.param(DEFAULT_VOLUME_SIZE, id="thin"), pytest.param("16Mi", id="allocated")]
)


def assert_round_trip(database: Database, backups: Backups, damage: str) -> None:
    """Asserts that a backup of the volume undoes the script `damage`."""
    before = database.shell(LISTING)
    backups.create()
    backups.verify()

    database.shell(damage)
    backups.restore_data(*database.restore_arguments)
    assert database.shell(LISTING) == before


@each_allocation
def test_owners(namespace: Namespace, backups: Backups, size: str) -> None:
    """Owners and modes are restored, also for the root directory.

    A database takes over the root of its volume only at its first start (velero #4388, #9399).
    """
    database = start_database(namespace, size=size)
    database.shell("""
        mkdir shared
        chown 70000:70001 . rows shared
        chmod 700 .
        chmod 4750 rows
        chmod 3770 shared
    """)
    assert_round_trip(database, backups, damage="chown -R 0:0 .; chmod 755 . rows shared")


def test_odd_files(database: Database, backups: Backups) -> None:
    """Names, links and times are restored as they were.

    A link's target is not UTF-8 (restic #3311), and a time is far in the future (restic #2174).
    """
    database.shell(r"""
        echo latin >"$(printf 'caf\351')"
        echo literal >'caf\xe9'
        echo lines >"$(printf 'two\n"lines"')"
        ln -s "$(printf '../\355\246\361')" link
        ln rows same-rows
        mkfifo pipe
        touch -t 220001010000 future
        touch -t 196001010000 past
    """)
    assert_round_trip(database, backups, damage="rm caf* two* link same-rows pipe future past")


def test_empty(database: Database, backups: Backups) -> None:
    """A volume that is empty in the newest backup is emptied (volsync #1181, #555)."""
    backups.create()
    database.shell("rm rows")
    backups.create()
    database.shell("echo later >later")

    backups.restore_data(*database.restore_arguments)
    assert database.shell("ls -A") in ("", "lost+found")


# The test fills these volumes, so they are small.
@pytest.mark.parametrize(
    "mebibytes", [pytest.param(80, id="thin"), pytest.param(16, id="allocated")]
)
def test_full(namespace: Namespace, backups: Backups, mebibytes: int) -> None:
    """The files of a full volume fit into it again (velero #2812).

    A sparse file is twice as large as the volume (restic #79).
    """
    database = start_database(namespace, size=f"{mebibytes}Mi")
    database.shell(f"""
        for block in $(seq 0 1024 {mebibytes * 512}); do
            dd if=/dev/urandom of=sparse bs=4096 count=1 seek=$block conv=notrunc
        done
        # The data repeats, because a debug build needs minutes to encrypt random data.
        pattern=$(head -c 3000 /dev/urandom | base64)
        yes "$pattern" | dd of=large bs=65536 count={mebibytes * 16} iflag=fullblock || true
        sync -f .
        yes "$pattern" | dd of=rest bs=1024 count={mebibytes * 1024} iflag=fullblock || true
    """)
    assert "100%" in database.shell("df -P .")

    assert_round_trip(database, backups, damage="rm large sparse")


def test_same_time(database: Database, backups: Backups) -> None:
    """A backup reads a changed file that has kept its size and modification time (restic #2179)."""
    database.shell("touch -t 202001010000 rows")
    backups.create()
    database.shell("echo ORDERS >rows; touch -t 202001010000 rows")
    backups.create()
    database.write("damage")

    backups.restore_data(*database.restore_arguments)
    assert_becomes(database.rows, "ORDERS")


@each_allocation
def test_expanded(namespace: Namespace, backups: Backups, size: str) -> None:
    """A claim that was expanded after the backup keeps its size (longhorn #1378)."""
    database = start_database(namespace, size=size)

    def mebibytes() -> int:
        return int(database.shell("df -Pm .").splitlines()[-1].split()[1])

    original_mebibytes = mebibytes()
    backups.create()
    expand_claim(namespace, database.claim, database.pod, 8 * original_mebibytes)
    assert_becomes(database.rows, "orders")
    assert mebibytes() > 4 * original_mebibytes
    database.write("damage")

    backups.restore_data(*database.restore_arguments)
    assert_becomes(database.rows, "orders")
    for attempt in eventually(15, interval=1):
        with attempt:
            assert mebibytes() > 4 * original_mebibytes
