"""Places for `orlop backup enable`: a directory, an SFTP server and an S3 server."""

import contextlib
import os
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from lab import needs
from lab.cluster import Cluster
from lab.commands import Argument, run
from lab.traffic import http_get
from lab.waiting import wait_until

# Parameters for a test that runs with each kind of target.
KINDS = [
    "directory",
    pytest.param("sftp", marks=pytest.mark.needs("ssh", "sshd")),
    pytest.param("s3", marks=pytest.mark.needs("minio")),
]

SFTP_PORT = 19022
S3_PORT = 19000
S3_ID = "orlop-test"
S3_SECRET = "secret-of-the-bucket"
S3_CREDENTIALS = {"AWS_ACCESS_KEY_ID": S3_ID, "AWS_SECRET_ACCESS_KEY": S3_SECRET}


class Target:
    """A value for --repository. `orlop` and `enable` run on a laptop that has access to it."""

    def __init__(
        self, cluster: Cluster, work: Path, location: Argument, env: Mapping[str, str] | None = None
    ) -> None:
        self.recovery_file = work / "recovery.txt"
        self.orlop = cluster.orlop.bind(env=env, cwd=work)
        self.enable = self.orlop.bind(
            "backup", "enable", "--repository", location, "--recovery-file", self.recovery_file
        )


class DirectoryTarget(Target):
    """The directory `work`/backups, which does not exist yet."""

    def __init__(self, cluster: Cluster, work: Path) -> None:
        self.folder = work / "backups"
        super().__init__(cluster, work, self.folder)


def open_target(
    kind: str, cluster: Cluster, work: Path
) -> contextlib.AbstractContextManager[Target]:
    """Returns a context manager that runs the server for one of `KINDS`."""
    if kind == "directory":
        return contextlib.nullcontext(DirectoryTarget(cluster, work))
    return {"sftp": sftp, "s3": s3}[kind](cluster, work)


@contextlib.contextmanager
def sftp(cluster: Cluster, work: Path) -> Iterator[Target]:
    """Runs an SSH server with the home directory `work`/nas.

    Only the laptop knows the server, by the alias `nas`. It logs in with `work`/personal-key.
    """
    home = work / "nas"
    for folder in (home / ".ssh", work / "bin", Path("/run/sshd")):
        folder.mkdir(parents=True, exist_ok=True)
    for name in ("host-key", "personal-key"):
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", work / name)
    shutil.copy(work / "personal-key.pub", home / ".ssh/authorized_keys")

    # OpenSSH ignores HOME, so a wrapper gives it the laptop's configuration.
    (work / "ssh_config").write_text(f"""
        Host nas
            HostName 127.0.0.1
            Port {SFTP_PORT}
        Host *
            IdentityFile {work}/personal-key
            UserKnownHostsFile {work}/known_hosts
            StrictHostKeyChecking accept-new
    """)
    wrapper = work / "bin/ssh"
    wrapper.write_text(f'#!/bin/sh\nexec {needs.program("ssh")} -F {work}/ssh_config "$@"\n')
    wrapper.chmod(0o755)

    (work / "sshd_config").write_text(f"""
        ListenAddress 127.0.0.1:{SFTP_PORT}
        HostKey {work}/host-key
        AuthorizedKeysFile {home}/.ssh/authorized_keys
        Subsystem sftp internal-sftp -d {home}
        PasswordAuthentication no
        PidFile none
        StrictModes no
        UsePAM no
    """)
    with run.start(needs.program("sshd"), "-De", "-f", work / "sshd_config") as server:
        server.wait_for_output("Server listening")
        env = {"PATH": f"{wrapper.parent}:{os.environ['PATH']}"}
        yield Target(cluster, work, f"sftp:nas:{home}/backups", env)


@contextlib.contextmanager
def s3(cluster: Cluster, work: Path) -> Iterator[Target]:
    """Runs MinIO. Only the laptop has the credentials."""
    (work / "s3/bucket").mkdir(parents=True)
    with run.start(*minio_command("127.0.0.1", work / "s3")):
        url = wait_for_minio("127.0.0.1")
        yield Target(cluster, work, f"s3:{url}/bucket/shop", S3_CREDENTIALS)


def minio_command(address: str, folder: Path) -> list[Argument]:
    """Returns the command of an S3 server. Each directory in `folder` is a bucket."""
    variables = [
        f"MINIO_ROOT_USER={S3_ID}",
        f"MINIO_ROOT_PASSWORD={S3_SECRET}",
        "MINIO_UPDATE=off",
        "MINIO_BROWSER=off",
    ]
    flags = ["--quiet", "--address", f"{address}:{S3_PORT}"]
    return ["env", *variables, needs.program("minio"), "server", *flags, folder]


def wait_for_minio(address: str) -> str:
    """Waits until the server of `minio_command` is ready, and returns its URL."""
    wait_until(
        lambda: http_get(address, S3_PORT, "/minio/health/cluster").status == 200, "MinIO is ready"
    )
    return f"http://{address}:{S3_PORT}"
