"""An operator tests a backup on a spare host in the same network, with `backup restore --test`.

Meanwhile the real server restarts 20 times, or ORLOP_TRIAL_RESTARTS times.
"""

import os
import time
from pathlib import Path

from lab import images, manifests
from lab.alerts import AlertReceiver
from lab.cluster import Cluster, Namespace
from lab.hosts import Host, Labs
from lab.installation import install
from lab.waiting import assert_becomes, eventually
from trials.storage.backups import Backups
from trials.storage.database import Database, start_database

RESTARTS = int(os.environ.get("ORLOP_TRIAL_RESTARTS", "20"))
# Counts the connections that a host or its pods open, also to the receiver of alerts.
COUNTER = """
table ip trial {
  chain out {
    type filter hook postrouting priority 0
    oifname "eth0" ct state new meta l4proto { tcp, udp } counter
  }
}
"""


def test_test_restore(labs: Labs, work: Path) -> None:
    """A test restore has the data, says what it is, and leaves the original alone.

    It neither contacts nor changes the original, its receiver of alerts, or its repository.
    """
    lab = labs.lan()
    server, node, spare = lab.hosts
    original = install([server], [node])
    namespace = original.create_namespace()
    database = start_database(namespace)
    namespace.apply(manifests.cron_job("mail", manifests.job_spec("true")))
    with AlertReceiver(lab.test_address) as receiver:
        receiver.subscribe(original)

    backups = Backups(original, work)
    backups.create()
    enable = original.orlop.bind("backup", "enable", *backups.flags)
    enable("--recovery-file", work / "recovery.txt", "--schedule=@yearly")
    # Otherwise the original would write to the repository at each start. The backup has a schedule.
    original.orlop("backup", "disable")
    repository = modification_times(backups.folder)
    container = container_id(database)

    spare.run("nft", "-f", "-", stdin=COUNTER)
    copy = start_copy(spare, backups)
    Backups(copy, work).restore_volumes("--from-node", node.name, "--to-node", spare.name)

    # The copy is still a test restore after a restart.
    spare.stop("server")
    spare.start_server()
    check_workloads(copy.namespace(namespace.name), server)
    check_commands(copy, work)
    copy.orlop("delete", "namespace", namespace.name, "--wait=false")

    # A node searches for servers after two seconds without a server.
    for _ in range(RESTARTS):
        server.stop("server")
        time.sleep(2)
        server.start_server()

    assert "packets 0 " in spare.run("nft", "list", "table", "ip", "trial").stdout
    assert modification_times(backups.folder) == repository
    assert_becomes(database.rows, "orders")
    assert container_id(database) == container


def modification_times(repository: Path) -> dict[Path, int]:
    """Includes directories, whose times also show a lock file that was removed again."""
    return {path: path.stat().st_mtime_ns for path in repository.rglob("*")}


def container_id(database: Database) -> str:
    return database.namespace.pod(database.pod)["status"]["containerStatuses"][0]["containerID"]


def start_copy(spare: Host, backups: Backups) -> Cluster:
    restore = spare.orlop.bind("backup", "restore", "--data-dir", spare.server_dir)
    assert "test restore" in restore("--test", *backups.flags).output
    spare.start_server()
    copy = spare.cluster()

    spare.start("agent", *spare.join_flags())
    assert_becomes(lambda: copy.is_node_ready(spare.name), True, timeout=120)
    spare.load_image(images.busybox())
    return copy


def check_workloads(namespace: Namespace, original_server: Host) -> None:
    """Asserts that the pods of the copy have their data, but cannot act on the world outside."""
    database = Database(namespace)
    assert_becomes(database.rows, "orders", timeout=120)

    to_original = f"nc -w 2 {original_server.address} 6443"
    assert not namespace.exec(database.pod, to_original, check=False).ok
    to_own_server = "nc -w 2 10.96.0.1 443"
    assert namespace.exec(database.pod, to_own_server, check=False).ok

    namespace.apply(manifests.pod("on-host", manifests.SLEEP, hostNetwork=True))
    for attempt in eventually():
        with attempt:
            assert "--allow-egress" in namespace.describe("on-host")

    assert namespace.api.get(namespace.path("cronjobs/mail", "batch/v1"))["spec"]["suspend"]


def check_commands(copy: Cluster, work: Path) -> None:
    """Asserts that the copy refuses each command that would affect the original."""
    status = copy.orlop("status", check=False).output
    assert "is a test restore" in status
    assert "is suspended" not in status

    # Without the flags for a repository, the server uses the settings of the original.
    copy.orlop("backup", "list")
    refused = [
        copy.orlop.bind("node", "take-over"),
        Backups(copy, work).create,
        copy.orlop.bind("backup", "check"),
        copy.orlop.bind("backup", "enable", "--recovery-file", work / "copy.txt"),
        copy.orlop.bind("backup", "delete", "--force", "abababab"),
    ]
    for command in refused:
        result = command(check=False)
        assert not result.ok
        assert "test restore" in result.output
