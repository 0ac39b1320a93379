"""Checks that what the clients of several servers saw is the history of a single copy.

Each write has a unique value, and names the revision that it replaces. So the events of the
watches form a log, and each answer can be checked against the log without a search.
"""

import bisect
import collections
import dataclasses
import itertools
import math
from collections.abc import Iterator, Sequence

WRITES = ("create", "swap", "delete")
# The event of a filtered watch, by whether the object matches before and after a change.
FILTERED_TYPES = {(False, True): "ADDED", (True, True): "MODIFIED", (True, False): "DELETED"}


@dataclasses.dataclass(frozen=True)
class Event:
    """A watch event. A deletion has the last value of its key."""

    revision: int
    type: str
    key: str
    value: str
    is_red: bool


@dataclasses.dataclass
class Watch:
    """The events after the revision `start`, up to `end`. The watch may have been resumed."""

    name: str
    only_red: bool
    start: int
    end: int
    events: list[Event] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class Operation:
    """A request and its answer. Times are monotonic."""

    # One of `WRITES`, "get", "list", or "cached": a get that may be stale.
    kind: str
    key: str = ""
    # The value that was written or read.
    value: str = ""
    # The revision that a swap or a deletion requires its key to have.
    base: int = 0
    # The highest revision that any client had seen when the request began.
    floor: int = 0
    began: float = 0
    ended: float = 0
    # 0: there was no answer.
    status: int = 0
    # The revision in the answer. The answer to a deletion has no revision.
    revision: int = 0
    # The revision of each key of a list.
    listed: dict[str, int] = dataclasses.field(default_factory=dict)

    @property
    def succeeded(self) -> bool:
        return self.status in (200, 201)

    @property
    def was_refused(self) -> bool:
        return 400 <= self.status < 500


@dataclasses.dataclass(frozen=True)
class Version:
    """The state of a key from a revision on. Without a value, the key does not exist."""

    revision: int = 0
    value: str | None = None
    is_red: bool = False
    # When the first request began that may have caused this version.
    earliest: float = -math.inf


def violations(operations: Sequence[Operation], watches: Sequence[Watch]) -> list[str]:
    """Describes everything that a single copy could not have done. No key exists at the start."""
    events = {
        event.revision: event for watch in watches if not watch.only_red for event in watch.events
    }
    checker = _Checker(operations)
    found = []

    for _, event in sorted(events.items()):
        found += [f"{problem}: {event}" for problem in checker.apply(event)]
    for watch in watches:
        found += [
            f"watch {watch.name} differs: {problem}" for problem in checker.check_watch(watch)
        ]
    for operation in operations:
        found += [f"{problem}: {operation}" for problem in checker.check_operation(operation)]
    return found


class _Checker:
    """Replays the log with `apply`, and then compares watches and operations with it."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self.log: list[Event] = []
        self.red_log: list[Event] = []
        self.versions: dict[str, list[Version]] = collections.defaultdict(lambda: [Version()])
        # For each acknowledged deletion, the time of its answer and its revision.
        self.deletions: list[tuple[float, int]] = []

        # A change is a key, a base and a value. Only deletions can request the same change.
        self.applied: set[tuple[str, int, str]] = set()
        self.requests = collections.defaultdict(list)
        for operation in operations:
            if operation.kind in WRITES and not operation.was_refused:
                self.requests[operation.key, operation.base, operation.value].append(operation)

    def apply(self, event: Event) -> Iterator[str]:
        previous = self.versions[event.key][-1]
        existed = previous.value is not None
        is_deletion = event.type == "DELETED"
        if existed == (event.type == "ADDED") or (is_deletion and event.value != previous.value):
            yield f"impossible event after {previous}"

        change = (
            event.key,
            previous.revision if existed else 0,
            "" if is_deletion else event.value,
        )
        if change in self.applied:
            yield "write applied twice"
        self.applied.add(change)

        requests = self.requests[change]
        acknowledged = [request for request in requests if request.succeeded]
        causes = [
            request for request in acknowledged or requests if self._floor(request) < event.revision
        ]
        if not causes:
            yield f"no accepted request explains the change of {previous}"
        if len(acknowledged) > 1:
            yield "deletion acknowledged twice"

        earliest = min((request.began for request in causes), default=-math.inf)
        if is_deletion:
            version = Version(event.revision, earliest=earliest)
            self.deletions += [(request.ended, event.revision) for request in acknowledged]
        else:
            version = Version(event.revision, event.value, event.is_red, earliest)
        self.versions[event.key].append(version)

        self.log.append(event)
        if filtered_type := FILTERED_TYPES.get((previous.is_red, version.is_red)):
            self.red_log.append(dataclasses.replace(event, type=filtered_type))

    def check_watch(self, watch: Watch) -> Iterator[str]:
        def compared(event: Event) -> object:
            return (event.revision, event.type, event.key) if watch.only_red else event

        log = self.red_log if watch.only_red else self.log
        due = [compared(event) for event in log if watch.start < event.revision <= watch.end]
        for actual, expected in itertools.zip_longest(map(compared, watch.events), due):
            if actual != expected:
                yield f"{actual} instead of {expected}"
                return

    def check_operation(self, operation: Operation) -> Iterator[str]:
        if operation.status in (404, 409):
            versions = self._visible_versions(operation)
            if not any(_justifies_refusal(version, operation) for version in versions):
                yield "unjustified refusal"
        elif not operation.succeeded:
            return
        elif operation.kind == "list":
            if operation.revision < self._floor(operation):
                yield "stale list"
            if operation.listed != self._contents(operation.revision):
                yield "wrong list"
        elif operation.kind == "delete":
            if (operation.key, operation.base, "") not in self.applied:
                yield "lost deletion"
        else:
            answer = (operation.revision, operation.value)
            versions = self._visible_versions(operation)
            if not any((version.revision, version.value) == answer for version in versions):
                yield "lost write" if operation.kind in WRITES else "stale or invented read"

    def _floor(self, operation: Operation) -> int:
        """Returns the highest revision that was known to be committed when a request began."""
        if operation.kind == "cached":
            return 0
        deleted = (
            revision for ended, revision in reversed(self.deletions) if ended < operation.began
        )
        return max(operation.floor, next(deleted, 0))

    def _index_at(self, key: str, revision: int) -> int:
        return bisect.bisect(self.versions[key], revision, key=lambda version: version.revision) - 1

    def _visible_versions(self, operation: Operation) -> Iterator[Version]:
        """Yields the versions that the key may have had during a request."""
        oldest = self._index_at(operation.key, self._floor(operation))
        for version in self.versions[operation.key][oldest:]:
            if version.earliest > operation.ended:
                return
            yield version

    def _contents(self, revision: int) -> dict[str, int]:
        current = {key: self.versions[key][self._index_at(key, revision)] for key in self.versions}
        return {key: version.revision for key, version in current.items() if version.value}


def _justifies_refusal(version: Version, operation: Operation) -> bool:
    if operation.kind == "create":
        return operation.status == 409 and version.value is not None
    if operation.status == 404:
        return operation.kind != "list" and version.value is None
    return operation.kind in WRITES and version.revision != operation.base
