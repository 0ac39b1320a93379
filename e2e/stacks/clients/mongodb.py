"""MongoDB with Flask and nginx: a private key file, and a server that listens on its own name."""

import os
import secrets
from pathlib import Path
from typing import Any

from stacks.stack import Edit, Stack


class MongoDb(Stack):
    name = "mongodb"
    service = "mongo"
    paths = ("/etc/mongo.key", "/data/db", "/data/db/WiredTiger", "/data/configdb")
    image = Edit("mongo:4.2", "mongo:4.4")
    variable = Edit("TITLE: Notes", "TITLE: Diary")
    file = Edit('"first"', '"second"', "backend/notes.py")
    reader = "backend"
    fault = Edit("--oplogSize 16", "--oplogSize small")

    @classmethod
    def check_out(cls, parent: Path) -> Path:
        folder = super().check_out(parent)
        key = folder / "mongo.key"
        key.write_text(secrets.token_hex(32))
        key.chmod(0o400)
        os.chown(key, 999, 999)
        return folder

    def set_up(self) -> None:
        script = 'rs.initiate({_id: "rs0", members: [{_id: 0, host: "mongo:27017"}]})'
        self.project.shell("mongo", f"mongo --host mongo -u root -p secret --eval '{script}'")

    def records(self) -> list[str]:
        return self.http(8081, "/notes").json()

    def add(self, record: str) -> None:
        self.http(8081, "/notes", record)

    def answers(self) -> dict[str, Any]:
        about = self.http(8081, "/").json()
        return {"variable": about["title"], "file": about["edition"]}
