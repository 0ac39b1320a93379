"""Gitea with SSH and PostgreSQL: all data in project directories, and the host's time zone."""

import base64
import tempfile
from pathlib import Path
from typing import Any

from lab.commands import run
from stacks.stack import Edit, Stack

LOGIN = {"Authorization": "Basic " + base64.b64encode(b"ann:password1").decode()}


class Gitea(Stack):
    """A record is a branch. SSH refuses a changed host key, and sshd refuses wrong modes."""

    name = "gitea"
    service = reader = "server"
    paths = ("/data", "/data/ssh/host_key", "/data/git/.ssh", "/data/gitea/public/robots.txt")
    image = Edit("gitea:1.25.4", "gitea:1.25.5")
    variable = Edit("gitea-light", "gitea-dark")
    file = Edit("/first", "/second", "gitea/gitea/public/robots.txt")
    fault = Edit("INSTALL_LOCK=true", "INSTALL_LOCK=true\n      - GITEA_CUSTOM=/etc/passwd")

    def set_up(self) -> None:
        if self.http(3000, "/api/v1/users/ann", also_accept=404).status == 404:
            account = "--admin --username ann --password password1 --email ann@example.com"
            self.project.shell("server", f"gosu git gitea admin user create {account}")

        folder = Path(tempfile.mkdtemp())
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key")
        key = {"title": folder.name, "key": (folder / "key.pub").read_text()}
        self.http(3000, "/api/v1/user/keys", key, LOGIN)
        self.http(3000, "/api/v1/user/repos", {"name": "notes"}, LOGIN, also_accept=409)

        ssh = (
            "ssh -F /dev/null -i key -o BatchMode=yes -o HostKeyAlias=gitea"
            " -o UserKnownHostsFile=known -o StrictHostKeyChecking=accept-new"
        )
        author = ["-c", "user.name=Ann", "-c", "user.email=ann@example.com"]
        self._git = run.bind("git", *author, cwd=folder, env={"GIT_SSH_COMMAND": ssh})
        self._git("init")

    def records(self) -> list[str]:
        # The list comes from the database, and the messages come from the repository.
        branches = self.http(3000, "/api/v1/repos/ann/notes/branches").json() or []
        return [branch["commit"]["message"].strip() for branch in branches]

    def add(self, record: str) -> None:
        self._git("commit", "--allow-empty", "--message", record)
        remote = f"ssh://git@{self.address(222)}:222/ann/notes.git"
        self._git("push", remote, f"HEAD:refs/heads/{record}")

    def answers(self) -> dict[str, Any]:
        return {
            "variable": self.http(3000, "/api/v1/settings/ui").json()["default_theme"],
            "file": self.http(3000, "/robots.txt").text,
            "version": self.http(3000, "/api/v1/version").json(),
        }
