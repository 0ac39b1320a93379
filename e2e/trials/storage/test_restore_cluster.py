"""All hosts of a guest book are destroyed. Only the recovery file and the repository are left.

Each test installs two clusters over SSH, which takes minutes.
"""

import logging
import random
import re
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from lab import images
from lab.commands import Argument, Program
from lab.hosts import Host, Lab, Labs
from lab.simulation import ssh
from lab.traffic import Response, http_get
from lab.waiting import assert_becomes
from trials.storage import targets
from trials.storage.backups import backup_id, flip_bit

pytestmark = pytest.mark.needs("ssh", "sshd")

# The lost cluster is on a, b and c, and is restored on x, y and z. laptop2 has never seen it.
SITES = "a=public b=public c=public x=public y=public z=public nas=public laptop,laptop2=home"
COMPOSE = """
x-orlop: {rollout: {observation: 1s}}
services:
  web:
    build: .
    init: true
    volumes: [rows:/www]
    x-orlop: {host: book.example, port: 8000}
volumes: {rows: {}}
"""
DOCKERFILE = """
FROM box:1
RUN echo built >/note
CMD ["httpd", "-f", "-p", "8000", "-h", "/www"]
"""

log = logging.getLogger(__name__)


class GuestBook:
    """A site whose only page is in a volume."""

    def __init__(self, lab: Lab, work: Path) -> None:
        self.lab = lab
        self.new_laptop = lab["laptop2"]
        self.recovery_file = work / "recovery.txt"
        self.backup_directory = work / "backups"

        self.project = work / "book"
        self.project.mkdir()
        (self.project / "compose.yaml").write_text(COMPOSE)
        (self.project / "Dockerfile").write_text(DOCKERFILE)

    def deploy_and_lose(self, *servers: str, kind: str = "directory") -> None:
        """Installs a cluster, backs up the page "saved", changes it, and destroys the hosts."""
        self.deploy(*servers, kind=kind)
        self.write(self.lab.laptop, "lost")
        for name in servers:
            self.lab[name].power_off()

    def deploy(self, *servers: str, kind: str = "directory") -> None:
        """Installs a cluster, and backs up the page "saved"."""
        laptop = self.lab.laptop
        self.lab.add_nodes(*servers, flags=["--server"])
        laptop.orlop("create", "namespace", "book")
        with images.busybox().archive() as archive:
            laptop.orlop("image", "load", "-n", "book", archive)
        laptop.orlop("deploy", "-n", "book", cwd=self.project)

        self.write(laptop, "saved")
        self._enable_backups(kind)

    def write(self, laptop: Host, page: str) -> None:
        self.shell(laptop, f"echo {page} >/www/index.html")

    def shell(self, laptop: Host, script: str) -> str:
        in_service = laptop.orlop.bind("compose", "exec", "-T", "-n", "book", cwd=self.project)
        return in_service("web", "sh", "-c", f"{script}; sync -f /www").stdout

    def restore_command(self, *hosts: str) -> Program:
        logins = [f"root@{self.lab[name].public_address}" for name in hosts]
        return self.new_laptop.orlop.bind(
            "backup", "restore-cluster", "--recovery-file", self.recovery_file, *logins
        )

    def assert_restores(self, hosts: Sequence[str], page: str) -> None:
        """Restores the cluster, and asserts that it has only these hosts, and serves the page."""
        result = self.restore_command(*hosts)(timeout=600)

        address = self.lab[hosts[0]].public_address
        with self.new_laptop.network():
            assert_becomes(lambda: http_get(address, host="book.example"), Response(200, page), 10)
        assert f"book.example -> {address}" in result.output
        assert "are lost" in result.output

        nodes = self.new_laptop.orlop("get", "nodes", "-o", "name").stdout.split()
        assert nodes == [f"node/{name}" for name in sorted(hosts)]

    def _enable_backups(self, kind: str) -> None:
        nas = self.lab["nas"]
        flags: list[Argument] = ["--schedule", "@yearly", "--recovery-file", self.recovery_file]
        enable = self.lab.laptop.orlop.bind("backup", "enable", *flags)

        if kind == "directory":
            enable("--repository", self.backup_directory)
        elif kind == "sftp":
            # The SSH servers of the lab accept only the key of the lab.
            location = f"sftp:root@{nas.public_address}:/var/lib/backups"
            enable("--repository", location, "--ssh-key", ssh.client_key(nas))
        else:
            nas.run("mkdir", "-p", "/var/lib/s3/bucket")
            nas.spawn("minio", *targets.minio_command(nas.public_address, Path("/var/lib/s3")))
            url = targets.wait_for_minio(nas.public_address)
            enable("--repository", f"s3:{url}/bucket/book", env=targets.S3_CREDENTIALS)


@pytest.fixture
def book(labs: Labs, work: Path) -> GuestBook:
    return GuestBook(labs.internet(SITES), work)


@pytest.mark.parametrize("kind", targets.KINDS)
def test_restore_cluster(book: GuestBook, kind: str) -> None:
    """One command makes the site answer on three new hosts, with the data of the backup."""
    book.deploy_and_lose("a", "b", "c", kind=kind)

    book.assert_restores(["x", "y", "z"], "saved")
    assert book.new_laptop.orlop("status", check=False).ok


def test_killed(book: GuestBook) -> None:
    """The command finishes after it was killed ten times, also with fewer hosts than before."""
    book.deploy_and_lose("a", "b", "c")

    delays = [round(random.uniform(0.5, 15), 1) for _ in range(10)]
    log.info("killing the restore after %s seconds", delays)
    for delay in delays:
        with book.restore_command("x", "y").start():
            time.sleep(delay)

    book.assert_restores(["x", "y"], "saved")


def test_checks_first(book: GuestBook, work: Path) -> None:
    """A missing directory, a host of another cluster and a dry run change no host."""
    # Nothing is restored, so the size of the lost cluster does not matter.
    book.deploy_and_lose("a")
    book.lab.add_nodes("y", flags=["--new-cluster"])
    moved = book.backup_directory.rename(work / "moved")
    list_programs = book.lab["x"].run.bind("ls", "-A", "/usr/local/bin")

    result = book.restore_command("x")(check=False)
    assert result.status == 1
    assert "mount it there" in result.output
    assert "orlop" not in list_programs().output

    result = book.restore_command("x", "y")("--repository", moved, check=False)
    assert result.status == 1
    assert "of another cluster" in result.output
    assert "orlop" not in list_programs().output

    result = book.restore_command("x")("--repository", moved, "--dry-run")
    assert "are lost" in result.output
    assert "orlop" not in list_programs().output


def test_second_disaster(book: GuestBook) -> None:
    """A host of the same name works, and the next restore uses the restored cluster's backup."""
    # With a single host, the name that returns is certainly the name of the volume's node.
    book.deploy_and_lose("a")
    book.lab["x"].run("hostname", "a")
    book.restore_command("x")(timeout=600)

    book.write(book.new_laptop, "again")
    book.new_laptop.orlop("backup", "create")
    book.lab["x"].power_off()

    book.assert_restores(["y"], "again")


def test_damaged_backup(book: GuestBook) -> None:
    """An unfinished restore can change its backup, or finish without the damaged files."""
    book.deploy("a")
    laptop = book.lab.laptop
    book.shell(laptop, "echo small >/www/photo")
    intact = backup_id(laptop.orlop("backup", "create"))
    damaged = []
    for page in ("older", "newest"):
        earlier_packs = set(book.backup_directory.glob("data/*/*"))
        book.write(laptop, page)
        book.shell(laptop, "head -c 800000 /dev/urandom >/www/photo")
        damaged.append(backup_id(laptop.orlop("backup", "create")))
        packs = set(book.backup_directory.glob("data/*/*")) - earlier_packs
        flip_bit(max(packs, key=lambda pack: pack.stat().st_size))
    book.lab["a"].power_off()
    restore = book.restore_command("x", "y")

    result = restore(check=False, timeout=600)
    assert result.status == 1
    assert re.search(rf'"/photo" .* intact is {intact}', result.output), result

    # The file stands for a volume that the first attempt has restored.
    volumes = "/var/lib/orlop/nodes/x/local-volumes"
    on_server = book.lab["x"].run.bind("sh", "-c")
    on_server(f"mkdir -p {volumes}; echo written >{volumes}/other")
    result = restore("--backup", damaged[0], "--skip-damaged", check=False, timeout=600)
    assert result.status == 3, result
    assert book.shell(book.new_laptop, "cat /www/index.html").strip() == "older"
    assert "written" in on_server("cat /var/lib/orlop/abandoned-*/nodes/x/*/other").stdout

    result = restore("--backup", intact, check=False, timeout=600)
    assert result.status == 1
    assert "has finished" in result.output
