"""Plugin that prints results in the JSON format of Rust's test harness, for `cargo xtask test`."""

import json
from collections import defaultdict
from collections.abc import Sequence

import pytest

# The reports of setup, call and teardown so far, by test.
_reports: dict[str, list[pytest.TestReport]] = defaultdict(list)


def _print_event(**fields: object) -> None:
    print(f"\n{json.dumps(fields)}", flush=True)


def pytest_collection_finish(session: pytest.Session) -> None:
    _print_event(type="suite", test_count=len(session.items))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_node_collection_finished(ids: Sequence[str]) -> None:
    _print_event(type="suite", test_count=len(ids))


def pytest_collectreport(report: pytest.CollectReport) -> None:
    if report.failed:
        _print_event(type="test", name=report.nodeid, event="failed", stdout=report.longreprtext)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Prints the result of a test. A later event for the same test replaces an earlier event."""
    phases = _reports[report.nodeid]
    phases.append(report)

    failures = [phase.longreprtext for phase in phases if phase.failed]
    # Only a skipped phase has a tuple: file, line and reason. An expected failure counts as passed.
    skips = [phase.longrepr[2] for phase in phases if isinstance(phase.longrepr, tuple)]
    if failures:
        result = {"event": "failed", "stdout": "\n".join(failures)}
    elif skips:
        result = {"event": "ignored", "message": skips[0].removeprefix("Skipped: ")}
    elif report.when == "teardown":
        result = {"event": "ok"}
    else:
        return

    seconds = sum(phase.duration for phase in phases)
    _print_event(type="test", name=report.nodeid, exec_time=seconds, **result)
