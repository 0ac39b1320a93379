"""A sparse file may be 64 times as large as its volume, whose size the tenant also chooses."""

import time
from pathlib import Path

import pytest

from lab.hosts import Labs
from lab.installation import install
from lab.manifests import claim, pod_with_claim
from lab.waiting import ticks
from trials.security.tenants import create_preview
from trials.storage.backups import Backups
from trials.storage.database import start_database

SPARSE_BYTES = 12 << 40


@pytest.mark.needs("mkfs.ext4")
@pytest.mark.xfail(
    raises=AssertionError,
    reason="a backup reads the holes of sparse files, and has no time limit for each volume",
)
def test_preview_stalls_backups(labs: Labs, work: Path) -> None:
    """An empty sparse file in a preview does not keep production from being backed up."""
    # One small disk has both volumes, and limits what the test can really write.
    (host,) = labs.lan(1, disk_mib=3000).hosts
    cluster = install([host], [host])
    production = cluster.create_namespace("shop")
    start_database(production)

    job = create_preview(production)
    response = job.api.request("POST", job.path("persistentvolumeclaims"), claim("thin", "200Gi"))
    if response.status == 403:
        # Refusing the size is safe too.
        return
    job.apply(pod_with_claim("thin"))
    job.wait_until_running("thin")

    back_up = Backups(cluster, work).create
    began = time.monotonic()
    back_up()
    usual_seconds = time.monotonic() - began

    job.exec("thin", f"truncate -s {SPARSE_BYTES} /data/empty")
    with back_up.start() as backup:
        # This limit already reflects the speed of the host, so it is not scaled.
        has_ended = any(not backup.is_running for _ in ticks(20 + 5 * usual_seconds))
        assert has_ended, f"without the file, a backup took {usual_seconds:.0f} s"
