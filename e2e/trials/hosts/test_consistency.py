"""The checker of test_history.py accepts a sound history, and rejects each kind of violation."""

import dataclasses
from typing import Any

import pytest

from trials.hosts.consistency import Event, Operation, Watch, violations

pytestmark = pytest.mark.gate

# The revision of each event is also the time at which it happened.
LOG = [
    Event(10, "ADDED", "key", "first", is_red=True),
    Event(20, "MODIFIED", "key", "second", is_red=False),
    Event(30, "DELETED", "key", "second", is_red=False),
    Event(40, "ADDED", "key", "third", is_red=True),
]
RED_LOG = [LOG[0], Event(20, "DELETED", "key", "first", is_red=True), LOG[3]]


def request(kind: str, at: int, status: int = 200, **fields: Any) -> Operation:
    return Operation(kind, "key", began=at - 1, ended=at + 1, status=status, **fields)


CAUSES = [
    request("create", 10, 201, value="first", revision=10),
    request("swap", 20, value="second", base=10, floor=10, revision=20),
    request("delete", 30, base=20, floor=20),
    request("create", 40, status=0, value="third", floor=20),
]


def watch(events: list[Event], only_red: bool = False, start: int = 0) -> Watch:
    return Watch("example", only_red, start, 100, events)


def test_sound_history() -> None:
    operations = [
        request("get", 5, 404),
        # A read during a write can return either value.
        request("get", 20, floor=10, value="first", revision=10),
        request("get", 20, floor=10, value="second", revision=20),
        request("cached", 25, floor=20, value="first", revision=10),
        request("list", 25, floor=20, revision=25, listed={"key": 20}),
        request("swap", 25, 409, floor=20, base=10, value="late"),
        request("create", 25, 409, floor=20, value="duplicate"),
        request("swap", 25, 504, floor=20, base=20, value="unconfirmed"),
        request("delete", 35, 404, floor=20, base=20),
        request("list", 35, floor=20, revision=35),
    ]
    watches = [watch(LOG), watch(LOG[2:], start=20), watch(RED_LOG, only_red=True)]
    assert violations(CAUSES + operations, watches) == []


@pytest.mark.parametrize(
    ("problem", "operation"),
    [
        ("stale or invented read", request("get", 25, floor=20, value="first", revision=10)),
        ("stale or invented read", request("get", 35, floor=20, value="second", revision=20)),
        ("stale or invented read", request("get", 15, value="second", revision=20)),
        ("stale or invented read", request("cached", 15, value="other", revision=10)),
        ("stale list", request("list", 35, floor=20, revision=25, listed={"key": 20})),
        ("wrong list", request("list", 35, revision=35, listed={"key": 20})),
        ("wrong list", request("list", 25, revision=25)),
        ("lost write", request("swap", 15, base=10, value="other", revision=15)),
        ("lost deletion", request("delete", 45, base=40)),
        ("deletion acknowledged twice", request("delete", 30, base=20)),
        ("unjustified refusal", request("get", 15, 404, floor=10)),
        ("unjustified refusal", request("swap", 15, 409, floor=10, base=10, value="other")),
        ("unjustified refusal", request("create", 35, 409, floor=20, value="other")),
    ],
)
def test_wrong_answer(problem: str, operation: Operation) -> None:
    (violation,) = violations([*CAUSES, operation], [watch(LOG)])
    assert violation.startswith(problem)


@pytest.mark.parametrize("cause", [1, 2], ids=["swap", "delete"])
@pytest.mark.parametrize(
    "change",
    [{"status": 409}, {"base": 5}, {"floor": 35}],
    ids=["refused", "other-base", "reordered"],
)
def test_write_that_must_not_be_applied(cause: int, change: dict[str, Any]) -> None:
    operations = list(CAUSES)
    operations[cause] = dataclasses.replace(CAUSES[cause], **change)
    assert violations(operations, [watch(LOG)])[0].startswith("no accepted request")


@pytest.mark.parametrize(
    ("problem", "last_event"),
    [
        ("write applied twice", Event(40, "ADDED", "key", "first", is_red=True)),
        ("impossible event", Event(40, "MODIFIED", "key", "third", is_red=True)),
    ],
)
def test_deleted_key_returns(problem: str, last_event: Event) -> None:
    (violation,) = violations(CAUSES, [watch([*LOG[:3], last_event])])
    assert violation.startswith(problem)


@pytest.mark.parametrize(
    "wrong",
    [
        pytest.param(watch(LOG[:2] + LOG[3:]), id="dropped"),
        pytest.param(watch(LOG[:3]), id="bookmark-too-early"),
        pytest.param(watch(LOG[:2] + LOG[1:]), id="repeated"),
        pytest.param(watch(LOG[::-1]), id="reordered"),
        pytest.param(watch([dataclasses.replace(LOG[0], value="other"), *LOG[1:]]), id="diverged"),
        pytest.param(watch([LOG[0], LOG[3]], only_red=True), id="left-filter-silently"),
    ],
)
def test_wrong_watch(wrong: Watch) -> None:
    (violation,) = violations(CAUSES, [wrong, watch(LOG)])
    assert violation.startswith("watch example differs")
