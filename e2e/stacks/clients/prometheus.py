"""Prometheus with node-exporter: a user without privileges, and a path of the host."""

import time
from typing import Any

from stacks.stack import Edit, Stack


class Prometheus(Stack):
    """A record is a sample, whose time the client remembers."""

    name = service = reader = "prometheus"
    paths = ("/etc/prometheus", "/etc/prometheus/prometheus.yml", "/prometheus", "/prometheus/wal")
    image = Edit("prometheus:v2.42", "prometheus:v2.43")
    variable = Edit('GOGC: "100"', 'GOGC: "75"')
    file = Edit("job_name: first", "job_name: second", "prometheus/prometheus.yml")
    fault = Edit("retention.time=15d", "retention.time=forever")
    needs_privileges = True

    def set_up(self) -> None:
        self._requested: dict[str, float] = {}
        self._samples: dict[str, float] = {}

    def records(self) -> list[str]:
        stored = self._sample_times()
        return [record for record, sample in self._samples.items() if sample in stored]

    def add(self, record: str) -> None:
        requested = self._requested.setdefault(record, time.time())
        newest = max(self._sample_times(), default=0)
        assert newest > requested, "the exporter was not scraped"
        self._samples[record] = newest

    def answers(self) -> dict[str, Any]:
        targets = self._get("targets")["activeTargets"]
        assert [target["health"] for target in targets] == ["up"]
        return {"variable": self._get("status/runtimeinfo")["GOGC"], "file": targets[0]["labels"]}

    def _sample_times(self) -> set[float]:
        result = self._get("query?query=node_load1[1d]")["result"]
        return {moment for series in result for moment, _ in series["values"]}

    def _get(self, path: str) -> Any:
        return self.http(9090, f"/api/v1/{path}").json()["data"]
