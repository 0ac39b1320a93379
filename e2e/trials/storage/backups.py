"""The commands for backups, what the cluster reports about backups, and damage to a repository."""

import re
from pathlib import Path

from lab.api import Object
from lab.cluster import Cluster
from lab.commands import Argument, Result

# A valid key for a repository.
KEY = "ab" * 32


class Backups:
    """The subcommands of `orlop backup` for the repository `work`/backups, with a key file."""

    def __init__(self, cluster: Cluster, work: Path) -> None:
        self.folder = work / "backups"
        self.key_file = work / "key"
        self.flags: list[Argument] = ["--repository", self.folder, "--key-file", self.key_file]

        backup = cluster.orlop.bind("backup")
        self.create = backup.bind("create", *self.flags)
        self.list = backup.bind("list", *self.flags)
        self.verify = backup.bind("verify", *self.flags)
        self.restore_data = backup.bind("restore-data", *self.flags)
        self.restore_namespace = backup.bind("restore-namespace", *self.flags)
        self.restore_volumes = backup.bind("restore-volumes", *self.flags)


def server_flags(work: Path) -> list[Argument]:
    """Returns the flags with which a server uses the same repository and key file as `Backups`."""
    return ["--backup-repository", work / "backups", "--backup-key-file", work / "key"]


def backup_id(created: Result) -> str:
    """Returns the ID in the output of `backup create`."""
    (identifier,) = re.findall(r"(?m)^backup (\w+):", created.output)
    return identifier


def backup_times(listing: Result) -> list[str]:
    """Returns the time of each backup in the output of `backup list`."""
    return re.findall(r"\S+\dZ(?= )", listing.output)


def backup_status(cluster: Cluster) -> Object:
    """Returns the section about backups of `orlop status`."""
    return cluster.status()["sections"]["backups"]


def backup_events(cluster: Cluster, reason: str = "Backup") -> list[Object]:
    """Returns the events of scheduled backups whose reason begins with `reason`."""
    events = cluster.api.items("/api/v1/namespaces/kube-system/events")
    return [event for event in events if event["reason"].startswith(reason)]


def largest_pack(repository: Path) -> Path:
    """Returns the file of a repository that holds the most data."""
    return max(repository.glob("data/*/*"), key=lambda path: path.stat().st_size)


def flip_bit(path: Path) -> None:
    """Inverts one bit in the middle of a file. A second call repairs the file."""
    middle = path.stat().st_size // 2
    with path.open("r+b") as file:
        file.seek(middle)
        (byte,) = file.read(1)
        file.seek(middle)
        file.write(bytes([byte ^ 1]))
