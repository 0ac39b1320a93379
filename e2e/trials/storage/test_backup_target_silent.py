"""The target accepts connections, and then says nothing (restic #954)."""

import concurrent.futures
import os
import socket
from pathlib import Path

import pytest

from lab.commands import Result
from lab.local_cluster import LocalClusters
from trials.storage.backups import KEY


@pytest.mark.needs("ssh")
def test_backup_target_silent(clusters: LocalClusters, work: Path) -> None:
    """With a silent SFTP server, S3 server or directory, a backup times out within 90 seconds."""
    create = clusters.start(hollow=True).orlop.bind("backup", "create")

    def back_up(name: str, location: str, *flags: str) -> Result:
        recovery_file = work / f"recovery-{name}"
        recovery_file.write_text(
            f"repository: {location}\nkey: {KEY}\nAWS_ACCESS_KEY_ID: a\nAWS_SECRET_ACCESS_KEY: b\n"
        )
        return create("--recovery-file", recovery_file, *flags, check=False, timeout=90)

    # A named pipe stands for a network share that hangs.
    share = f"{work}/share"
    assert back_up("directory", share, "--repository", share).ok
    os.remove(f"{share}/config")
    os.mkfifo(f"{share}/config")

    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        concurrent.futures.ThreadPoolExecutor() as pool,
    ):
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        locations = [f"sftp://{address}//backups", f"s3:http://{address}/bucket", share]
        for result in pool.map(back_up, ["sftp", "s3", "directory"], locations):
            assert result.status == 1
            assert "timed out" in result.output.splitlines()[-1], result
