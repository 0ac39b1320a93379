"""The key of the backups is on a stick or a share, which is not mounted after a power cut."""

from pathlib import Path

import pytest

from lab.hosts import Labs
from lab.waiting import eventually
from trials.storage.backups import KEY, server_flags


@pytest.mark.gate
def test_backup_key_missing(labs: Labs, work: Path) -> None:
    """A server that cannot read its --backup-key-file starts, and reports that backups fail."""
    # This concerns only the server.
    (host,) = labs.lan(1).hosts
    key_file = work / "key"
    key_file.write_text(KEY)
    host.start_server(*server_flags(work))

    host.power_off()
    key_file.unlink()
    host.power_on()
    host.start_server(*server_flags(work))

    for attempt in eventually(interval=1):
        with attempt:
            explanation = host.orlop("why", "backup/schedule", check=False).output
            assert "reading the key file" in explanation
