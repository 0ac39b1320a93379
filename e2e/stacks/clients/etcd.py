"""Three members of etcd: peers that become healthy only when they reach each other."""

import base64
import re
from typing import Any

from stacks.stack import Edit, Stack

FIRST, SECOND = 23791, 23792


class Etcd(Stack):
    """A record is a key, which is written through one member and read through another member."""

    name = "etcd"
    service = reader = "etcd1"
    paths = ("/etcd-data/member", "/etcd-data/member/snap/db", "/etc/etcd.yaml")
    image = Edit("etcd:v3.4.23", "etcd:v3.4.24")
    variable = Edit('"100000000"', '"200000000"')
    file = Edit("100000000", "300000000", "etcd1.yaml")
    fault = Edit('"200000000"', "plenty")

    def records(self) -> list[str]:
        everything = {"key": "AA==", "range_end": "AA=="}
        pairs = self.http(SECOND, "/v3/kv/range", everything).json().get("kvs", [])
        return [base64.b64decode(pair["key"]).decode() for pair in pairs]

    def add(self, record: str) -> None:
        self.http(FIRST, "/v3/kv/put", {"key": base64.b64encode(record.encode()).decode()})

    def answers(self) -> dict[str, Any]:
        return {
            "variable": self._quota(SECOND),
            "file": self._quota(FIRST),
            "third member": self.project.shell("etcd1", "curl -fsS -m 10 etcd3:2379/health"),
        }

    def _quota(self, port: int) -> list[str]:
        metrics = self.http(port, "/metrics").text
        return re.findall(r"(?m)^etcd_server_quota_backend_bytes (.+)", metrics)
