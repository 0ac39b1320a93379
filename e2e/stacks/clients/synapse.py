"""Synapse: settings, keys and data in a directory of another user, and a migration at the start."""

import base64
import secrets
from pathlib import Path
from typing import Any

from lab.commands import run
from stacks.stack import Edit, Stack

CLIENT = "/_matrix/client/v3"
MEDIA = "/_matrix/media/v3"


class Synapse(Stack):
    """A record is an uploaded file, which a message in a room refers to."""

    name = service = reader = "synapse"
    paths = ("/data", "/data/homeserver.yaml", "/data/homeserver.db", "/data/signing.key")
    image = Edit("synapse:v1.98.0", "synapse:v1.163.0")
    variable = Edit("TZ=UTC", "TZ=CET-1")
    file = Edit("max_upload_size: 10M", "max_upload_size: 20M", "files/homeserver.yaml")
    fault = Edit("/data/homeserver.yaml", "/data/missing.yaml")

    @classmethod
    def check_out(cls, parent: Path) -> Path:
        folder = super().check_out(parent)
        key = folder / "files/signing.key"
        key.write_text(f"ed25519 a_test {base64.b64encode(secrets.token_bytes(32)).decode()}\n")
        key.chmod(0o640)
        run("chown", "-R", "991:991", folder / "files")
        return folder

    def set_up(self) -> None:
        account = {"password": "password1", "auth": {"type": "m.login.dummy"}}
        token = self.http(8008, f"{CLIENT}/register", account).json()["access_token"]
        self._login = {"Authorization": f"Bearer {token}"}
        room = self._call(f"{CLIENT}/createRoom", {})["room_id"]
        self._room = f"{CLIENT}/rooms/{room}"

    def records(self) -> list[str]:
        events = self._call(f"{self._room}/messages?dir=b&limit=99")["chunk"]
        urls = [event["content"]["url"] for event in events if event["type"] == "m.room.message"]
        return [self.http(8008, url.replace("mxc:/", f"{MEDIA}/download")).text for url in urls]

    def add(self, record: str) -> None:
        url = self._call(f"{MEDIA}/upload", record)["content_uri"]
        message = {"msgtype": "m.file", "body": record, "url": url}
        self._call(f"{self._room}/send/m.room.message", message)

    def answers(self) -> dict[str, Any]:
        return {
            "file": self._call(f"{MEDIA}/config"),
            "version": self._call("/_synapse/admin/v1/server_version")["server_version"],
            # No answer of Synapse depends on a variable.
            "variable": self.project.shell("synapse", "date +%Z"),
        }

    def _call(self, path: str, body: object = None) -> Any:
        return self.http(8008, path, body, self._login).json()
