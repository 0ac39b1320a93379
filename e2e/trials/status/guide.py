"""Compares the output of `orlop status` with the statements of docs/guides/cluster-health.md.

A test quotes a statement of the guide's tables, and lists the checks that show it. The gate fails
if a statement is quoted nowhere (xtask/src/docs/health_guide.rs), so keep each quote on one line.
"""

import dataclasses
import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence

from lab import needs
from lab.api import Object
from lab.commands import Argument, Program
from lab.waiting import eventually

GUIDE = (needs.REPOSITORY / "docs/guides/cluster-health.md").read_text()
# Read from the guide's tables: the exit status for each health, and the keys of the sections.
EXIT_STATUSES = dict(re.findall(r"(?m)^\| `(\w+)` \|.*\| (\d) \|$", GUIDE))
SECTIONS = set(re.findall(r"(?m)^\| [^|]+ \(`(\w+)`\) \|", GUIDE))

OPTIONAL_SECTIONS = {"network", "apps", "images", "replicas", "routes"}
SECTION_FIELDS = {"health", "summary", "counts", "findings"}
FINDING_FIELDS = {"health", "reason", "message", "kind", "namespace", "name"}
# From the best to the worst.
HEALTHS = ["healthy", "warning", "progressing", "unknown", "problem"]
TIMEOUT = 120


@dataclasses.dataclass(frozen=True)
class Check:
    """A condition on a section of the report, or on the whole report if `section` is None."""

    section: str | None
    description: str
    condition: Callable[[Object], object]

    def subject(self, report: Object) -> Object | None:
        return report["sections"].get(self.section) if self.section else report

    def holds(self, report: Object) -> bool:
        subject = self.subject(report)
        return subject is not None and bool(self.condition(subject))


def finding(section: str, health: str, name: str, pattern: str) -> Check:
    """Expects a finding about the object `name`. The pattern is searched in `REASON: MESSAGE`."""

    def matches(entry: Object) -> bool:
        text = f"{entry['reason']}: {entry['message']}"
        has_text = re.search(pattern, text) is not None
        return entry["health"] == health and entry["name"] == name and has_text

    description = f"a finding ({health}) about {name!r} that matches {pattern!r}"
    return Check(section, description, lambda found: any(map(matches, found["findings"])))


def no_finding(section: str, name: str) -> Check:
    """Expects that the section could be read, and says nothing about the object `name`."""

    def is_silent(found: Object) -> bool:
        return bool(found["counts"]) and all(entry["name"] != name for entry in found["findings"])

    return Check(section, f"no finding about {name!r}", is_silent)


def summary(section: str, pattern: str) -> Check:
    description = f"a summary that matches {pattern!r}"
    return Check(section, description, lambda found: re.search(pattern, found["summary"]))


def fields(section: str | None, **expected: object) -> Check:
    """Expects that these fields have exactly these values, in the same report."""
    return Check(section, str(expected), lambda found: expected.items() <= found.items())


def overall(health: str) -> Check:
    return fields(None, health=health)


class Status:
    """The command `orlop status FLAGS`."""

    def __init__(self, orlop: Program, *flags: Argument) -> None:
        self.command = orlop.bind("status", *flags)

    def report(self) -> Object:
        """Returns the output of `-o json`. Asserts what the guide says about every report."""
        result = self.command("-o", "json", check=False)
        assert result.stderr == ""
        report = result.json()
        sections = report["sections"]

        assert str(result.status) == EXIT_STATUSES[report["health"]]
        assert SECTIONS - OPTIONAL_SECTIONS <= set(sections) <= SECTIONS
        assert report["health"] == _worst_health(sections.values())

        for section in sections.values():
            assert set(section) - {"pairs", "volumes"} == SECTION_FIELDS
            for entry in section["findings"]:
                assert set(entry) == FINDING_FIELDS
            assert section["health"] == _worst_health(section["findings"])
        return report

    def shows(self, statements: Mapping[str, Sequence[Check]]) -> None:
        """Asserts that each check of each statement holds in at least one of the next reports.

        Some states are brief, so each report is compared with all checks that are still pending.
        """
        pending = [(text, check) for text, checks in statements.items() for check in checks]
        for attempt in eventually(TIMEOUT, interval=1):
            report = self.report()
            pending = [(text, check) for text, check in pending if not check.holds(report)]
            with attempt:
                assert not pending, "\n".join(
                    f"{text}: expected {check.description} in {json.dumps(check.subject(report))}"
                    for text, check in pending
                )

    def prints(self, *patterns: str) -> None:
        """Asserts that the text format soon matches all patterns at once."""
        for attempt in eventually(TIMEOUT, interval=1):
            text = self.command(check=False).output
            with attempt:
                for pattern in patterns:
                    assert re.search(pattern, text, re.MULTILINE), text


def example(start: str) -> str:
    """Returns the guide's block of code that begins with `start`."""
    blocks = re.findall(r"(?ms)^```\w*\n(.*?)^```", GUIDE)
    return next(block for block in blocks if block.startswith(start))


def _worst_health(parts: Iterable[Object]) -> str:
    return max((part["health"] for part in parts), key=HEALTHS.index, default="healthy")
