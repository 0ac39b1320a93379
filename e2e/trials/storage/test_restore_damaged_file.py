"""One bit of an old file has changed in the repository, and all backups share that file.

restic restores the other files (restic#1403).
"""

import re

import pytest

from lab.waiting import eventually
from trials.storage.backups import Backups, flip_bit, largest_pack
from trials.storage.database import Database


@pytest.mark.xfail(
    raises=AssertionError, reason="The restore of a volume ends at the first unreadable blob."
)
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
