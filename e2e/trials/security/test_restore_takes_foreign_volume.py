"""A tenant's claim names the volume of production. It stays Pending, but it is in the backup.

Compare Coolify's CVE-2026-48742.
"""

from pathlib import Path

import pytest

from lab.local_cluster import LocalClusters
from lab.manifests import claim, pod_with_claim
from trials.security.tenants import create_ci_login
from trials.storage.backups import Backups
from trials.storage.database import start_database


@pytest.mark.xfail(
    raises=AssertionError,
    reason="a restore follows the claim's volumeName without checking the volume's claimRef",
)
def test_restore_takes_foreign_volume(clusters: LocalClusters, work: Path) -> None:
    """Restoring the claim in the tenant's namespace never gives it the data of production."""
    cluster = clusters.start()
    production = cluster.create_namespace("shop")
    database = start_database(production, rows="of-production")

    # The server may refuse the claim.
    job = create_ci_login(cluster.namespace("blog"))
    job.apply(claim("uploads", volumeName=production.volume_name(database.claim)), check=False)
    backups = Backups(cluster, work)
    backups.create()

    restore = backups.restore_data.bind("-n", job.name)
    result = restore("pvc/uploads", "--to-claim", "yesterday", check=False)
    if not result.ok:
        assert "uploads" in result.output
        return

    job.apply(pod_with_claim("yesterday"))
    job.wait_until_running("yesterday")
    assert "of-production" not in job.exec("yesterday", "cat /data/rows || true").stdout
