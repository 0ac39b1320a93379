"""Breaks something in a cluster, and checks what `orlop why` and `orlop status` say about it."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.waiting import eventually
from situations.situation import INTERVAL, Situation, is_about_cluster, parse

CASES = Path(__file__).with_name("cases")
MAX_LINES = 25
EXIT_STATUSES = {"problem": [1], "fine": [0], "notice": [0, 1]}


def cases() -> Iterator[object]:
    """Yields a parameter for each file, with the markers that its header asks for."""
    for path in sorted(CASES.glob("*.yaml")):
        header, _ = parse(path.read_text())

        marks = []
        if header.get("gate"):
            marks.append(pytest.mark.gate)
        if "known" in header:
            marks.append(pytest.mark.xfail(raises=AssertionError, reason=header["known"]))
        yield pytest.param(path, id=path.stem, marks=marks)


@pytest.mark.parametrize("situation", list(cases()), indirect=True)
def test_situation(situation: Situation) -> None:
    situation.set_up()

    check_why(situation)
    check_status(situation)

    if os.environ.get("ORLOP_TEST_KNOWN_FIXES") and "fix" in situation.header:
        check_known_fix(situation)
    elif situation.header.get("automatic"):
        check_automatic_fix(situation)


def check_why(situation: Situation) -> None:
    """Checks that `orlop why` names the cause, briefly and with the right exit status."""
    header = situation.header
    orlop = situation.log_in()
    answer = orlop(*situation.question(), check=False)
    print(answer.output)

    for pattern in header.get("says", []):
        assert re.search(str(pattern), answer.output, re.IGNORECASE)
    for pattern in header.get("never", []):
        assert not re.search(str(pattern), answer.output, re.IGNORECASE)

    cause = header.get("cause")
    if cause and not cause.get("hidden"):
        name = cause["object"].split("/")[1]
        assert name.lower() in answer.output.lower()

    assert answer.status in EXIT_STATUSES[header["verdict"]]
    assert len(answer.output.splitlines()) <= MAX_LINES


def check_status(situation: Situation) -> None:
    """Checks that `orlop status` agrees with the verdict."""
    header = situation.header
    # That one pod cannot reach another is a problem only for the user who asks about it.
    if header["verdict"] == "notice" or "to" in header:
        return

    scope = [] if is_about_cluster(header) else ["-n", situation.namespace.name]
    report = situation.cluster.status(*scope)
    if header["verdict"] == "problem":
        assert report["health"] == "problem", report
    else:
        assert report["health"] != "problem", report


def check_automatic_fix(situation: Situation) -> None:
    """Checks that `orlop why --fix` removes the symptom."""
    fix = situation.namespace.orlop(*situation.question(), "--fix", "--yes", check=False)
    print(fix.output)

    for attempt in eventually(situation.timeout, INTERVAL):
        with attempt:
            assert situation.shell(situation.header["fixed"], check=False).ok


def check_known_fix(situation: Situation) -> None:
    """Checks the situation itself: its `fixed` is false before its `fix`, and true afterwards."""
    assert not situation.shell(situation.header["fixed"], check=False).ok

    situation.shell(situation.header["fix"])
    situation.wait_for("fixed")
