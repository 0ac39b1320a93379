"""`orlop backup enable` on a laptop with access to the target. The servers have no access yet."""

import re
import stat
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.commands import Argument, Result, run
from lab.local_cluster import LocalCluster, LocalClusters
from lab.waiting import assert_becomes, eventually
from trials.storage import targets
from trials.storage.backups import Backups, backup_events, backup_status, backup_times, server_flags
from trials.storage.targets import DirectoryTarget, Target

SETTINGS = "/api/v1/namespaces/kube-system/secrets/orlop-backups"


@pytest.fixture
def cluster(clusters: LocalClusters) -> LocalCluster:
    """A cluster with hollow nodes, because these tests concern only the server."""
    return clusters.start(hollow=True)


def assert_failed(result: Result, reason: str) -> None:
    assert not result.ok
    assert reason in result.output


def count_backups(cluster: Cluster, *flags: Argument) -> int:
    """Returns the number of backups that a laptop without access to the target sees."""
    return len(backup_times(cluster.orlop("backup", "list", *flags)))


@pytest.mark.parametrize("kind", targets.KINDS)
def test_enable(cluster: LocalCluster, work: Path, kind: str) -> None:
    """One command makes a backup, and a recovery file that alone opens the repository."""
    with targets.open_target(kind, cluster, work) as target:
        enabled = target.enable()
        assert stat.S_IMODE(target.recovery_file.stat().st_mode) == 0o600
        assert count_backups(cluster) == 1
        assert count_backups(cluster, "--recovery-file", target.recovery_file) == 1
        status = backup_status(cluster)
        assert "last success" in status["summary"]
        assert status["health"] == "healthy", status

        recovery = target.recovery_file.read_text()
        (key,) = re.findall(r"(?m)^key: (\w{64})$", recovery)
        config_maps = cluster.api.get("/api/v1/namespaces/kube-system/configmaps")
        for secret in (key, targets.S3_SECRET, "PRIVATE KEY"):
            assert secret not in enabled.output
            assert secret not in cluster.process.output
            assert secret not in str(config_maps)

        # A second run keeps the key and the credentials, and writes a lost file again.
        target.recovery_file.unlink()
        cluster.orlop(
            "backup", "enable", "--recovery-file", target.recovery_file, "--schedule", "@daily"
        )
        assert target.recovery_file.read_text() == recovery
        assert "@daily" in backup_status(cluster)["summary"]

        if kind == "sftp":
            check_ssh_keys(cluster, target, work)


def check_ssh_keys(cluster: Cluster, target: Target, work: Path) -> None:
    # The cluster has its own key, which permits only SFTP.
    recovery = target.recovery_file.read_text()
    personal_key_line = (work / "personal-key").read_text().splitlines()[3]
    assert personal_key_line not in recovery
    authorized_keys = (work / "nas/.ssh/authorized_keys").read_text().splitlines()
    added_keys = [line for line in authorized_keys[1:] if line]
    assert len(added_keys) == 1
    assert added_keys[0].startswith('restrict,command="internal-sftp" ')

    # The recovery file pins the key of the host.
    wrong_key = " ".join((work / "personal-key.pub").read_text().split()[:2])
    wrong_file = work / "wrong-host.txt"
    wrong_file.write_text(re.sub(r"(?m)^ssh-host-key: .*", f"ssh-host-key: {wrong_key}", recovery))
    result = cluster.orlop("backup", "list", "--recovery-file", wrong_file, check=False)
    assert_failed(result, "Host key verification failed")

    target.enable("--ssh-key", work / "personal-key")
    assert personal_key_line in target.recovery_file.read_text()


def test_takes_over_flags(clusters: LocalClusters, work: Path) -> None:
    """`enable` takes over the repository of the --backup flags; `disable` stops the schedule."""
    cluster = clusters.start(*server_flags(work), hollow=True)
    backups = Backups(cluster, work)
    backups.create()
    assert count_backups(cluster) == 1
    assert_failed(cluster.orlop("backup", "disable", check=False), "--backup-repository")

    target = DirectoryTarget(cluster, work)
    assert_failed(target.enable(check=False), "--key-file")
    assert not target.recovery_file.exists()

    target.enable("--key-file", backups.key_file, "--schedule", "@every 5s", "--keep", "1")
    backups.key_file.unlink()
    for attempt in eventually(interval=3):
        with attempt:
            assert backup_events(cluster, "BackupCreated"), backup_status(cluster)
            assert count_backups(cluster) == 1

    cluster.orlop("backup", "disable")
    assert_becomes(lambda: backup_status(cluster)["summary"], "none configured", interval=1)
    assert count_backups(cluster) > 0


@pytest.mark.gate
def test_failure_changes_nothing(cluster: Cluster, work: Path) -> None:
    """An `enable` that fails leaves the settings and the recovery file as they were."""
    target = DirectoryTarget(cluster, work)
    target.enable()
    settings = cluster.api.get(SETTINGS)["data"]
    recovery = target.recovery_file.read_text()
    enable = target.orlop.bind("backup", "enable")
    enable_with_file = enable.bind("--recovery-file", target.recovery_file)

    assert_failed(enable("--repository", "/proc/backups", check=False), "cannot write")
    assert_failed(enable_with_file("--repository", work / "second", check=False), "another")

    unmounted = target.folder.rename(work / "unmounted")
    assert_failed(enable_with_file(check=False), "does not exist")
    unmounted.rename(target.folder)

    # This disk passes the checks, but has no room for a backup.
    small_disk = work / "small"
    small_disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=16k", "none", small_disk)
    assert_failed(enable("--repository", small_disk, check=False), "not changed")

    assert cluster.api.get(SETTINGS)["data"] == settings
    assert target.recovery_file.read_text() == recovery
    cluster.orlop("backup", "create")


@pytest.mark.gate
def test_commands_on_server(cluster: Cluster, work: Path) -> None:
    """A server runs the commands that name no repository, within the permissions of the user."""
    backup = cluster.orlop.bind("backup")
    assert_failed(backup("list", check=False), "orlop backup enable")

    namespace = cluster.create_namespace()
    namespace.orlop("create", "configmap", "prices")
    target = DirectoryTarget(cluster, work)
    target.enable()
    namespace.orlop("delete", "configmap", "prices")
    backup("restore-namespace", namespace.name)
    assert cluster.api.find(namespace.path("configmaps/prices"))

    # A user who may take backups can list them, but cannot restore them.
    assert_failed(backup("list", "--as", "ann", check=False), "Forbidden")
    create = cluster.orlop.bind("create")
    create("clusterrole", "backups", "--verb", "post", "--non-resource-url", "/orlop/v1/backup")
    create("clusterrolebinding", "backups", "--clusterrole", "backups", "--user", "ann")
    assert count_backups(cluster, "--as", "ann") == 1
    result = backup("restore-namespace", namespace.name, "--as", "ann", check=False)
    assert_failed(result, "all permissions")

    # No flag makes the server read its files, or contact another server.
    for flag in (
        "--kubeconfig%3D/etc/shadow",
        "--recovery-file%3D/etc/shadow",
        "--server%3Dhttps://example.com",
    ):
        response = cluster.api.request("POST", f"/orlop/v1/backup?argument=list&argument={flag}")
        assert response.status == 400, flag

    data_dir = work / "restored"
    result = backup("restore", "--recovery-file", target.recovery_file, "--data-dir", data_dir)
    assert "orlop server" in result.output
