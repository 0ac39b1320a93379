"""A build fails because old images fill the disk."""

import shutil
from pathlib import Path

import pytest

from lab.app import App
from lab.commands import Result
from lab.hosts import Labs
from lab.installation import install
from lab.waiting import eventually
from trials.images.builds import build, create_project
from trials.images.registry import MIB

FREE_MIB = 560


def build_release(app: App, number: int) -> Result:
    dockerfile = f"FROM box:1\nRUN head -c 60000000 /dev/urandom >/release-{number}\n"
    return build(app, dockerfile, tag=f"shop:v{number}", check=False)


@pytest.mark.needs("mkfs.ext4")
def test_space_after_remove(labs: Labs, work: Path) -> None:
    """After `orlop image rm`, which the error advises, the build succeeds within a minute."""
    # A single small disk, so that a few releases fill the cluster.
    (host,) = labs.lan(1, disk_mib=1024).hosts
    app = create_project(install([host], [host]), work)
    free = shutil.disk_usage(host.path(host.data)).free
    host.run("fallocate", "-l", free - FREE_MIB * MIB, host.data / "filler")

    for failed_release in range(1, 12):
        if not build_release(app, failed_release).ok:
            break
    assert failed_release >= 3
    assert "too full" in build_release(app, failed_release).output

    for number in range(1, failed_release):
        app.namespace.orlop("image", "rm", f"shop:v{number}")

    for attempt in eventually(60, interval=10):
        with attempt:
            result = build_release(app, failed_release)
            assert result.ok, result.output
