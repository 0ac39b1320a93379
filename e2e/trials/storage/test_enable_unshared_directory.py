"""Three servers should have the same network share, but one server has not mounted it.

The backups of that server would go to its own disk.
"""

from pathlib import Path

from lab.hosts import Labs
from lab.installation import install
from lab.waiting import eventually
from trials.storage.backups import backup_status
from trials.storage.targets import DirectoryTarget


def test_enable_unshared_directory(labs: Labs, work: Path) -> None:
    """`backup enable` names the server that lacks the directory. So does `status`, later."""
    first, second, third = labs.lan().hosts
    cluster = install([first, second, third])
    target = DirectoryTarget(cluster, work)
    target.folder.mkdir()
    hide_share = third.run.bind("mount", "-t", "tmpfs", "none", target.folder)

    hide_share()
    result = target.enable(check=False)
    assert not result.ok
    assert f"server {third.name}:" in result.output
    assert first.name not in result.output
    assert second.name not in result.output
    assert backup_status(cluster)["summary"] == "none configured"

    third.run("umount", target.folder)
    target.enable()

    third.stop("server")
    result = target.enable(check=False)
    assert not result.ok
    assert f"server {third.name}: it does not answer" in result.output

    hide_share()
    third.start_server()
    for attempt in eventually(interval=2):
        with attempt:
            assert f"on the server {third.name}" in str(backup_status(cluster))
