"""The lab's hooks for pytest: sandboxes for workers, declared needs, and logs of failed tests."""

import os
import shlex
import sys
from collections.abc import Generator, Sequence
from typing import Any

import pytest

from lab import needs, sandbox

pytest_plugins = ["lab.fixtures"]

# Failed assertions in the helper modules of the tests also show what they compared.
pytest.register_assert_rewrite("trials", "situations", "apps", "stacks", "nginx", "vm")

# Maximum number of lines that a report shows of each log.
REPORTED_LINES = 40


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(specs: Sequence[Any]) -> None:
    """Starts each worker of `-n` in a sandbox of its own."""
    for spec in specs:
        spec.python = shlex.join([sys.executable, "-m", "lab.sandbox", sys.executable])


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Refuses expected failures that would also hide a broken test."""
    for item in items:
        for marker in item.iter_markers("xfail"):
            if marker.kwargs.get("raises") is not AssertionError or "reason" not in marker.kwargs:
                raise pytest.UsageError(
                    f"{item.nodeid}: xfail needs raises=AssertionError, and the cause as reason"
                )


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skips a test whose needs are not met. With CI=true, the test fails instead."""
    declared = [need for marker in item.iter_markers("needs") for need in marker.args]
    if missing := needs.missing([*needs.COMMON, *declared]):
        reason = f"needs {', '.join(missing)}; see e2e/README.md"
        if os.environ.get("CI") == "true":
            pytest.fail(reason, pytrace=False)
        pytest.skip(reason)

    if not sandbox.is_inside():
        pytest.exit("the tests would change this host's network; run them with e2e/pytest", 2)
    if not needs.orlop_binary().exists():
        pytest.exit(f"{needs.orlop_binary()} does not exist; run `cargo build`", 2)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds logs to the report of a failure. A fixture offers them with a method `failure_logs`."""
    report = yield
    if not report.failed or report.when == "teardown":
        return report

    for fixture in getattr(item, "funcargs", {}).values():
        if hasattr(fixture, "failure_logs"):
            report.sections.extend(fixture.failure_logs().items())

    report.sections = [
        (title, "\n".join(text.splitlines()[-REPORTED_LINES:])) for title, text in report.sections
    ]
    return report
