"""What has happened in a run: the timeline, the harm that was announced or caused on purpose,
and broken promises.
"""

import math
import threading
import time
from dataclasses import dataclass

from lab.waiting import scaled

PROMISES = ("Data", "Uptime", "Result", "Alarm", "Advice", "Access", "Growth")
TIMEOUT_FACTOR = int(scaled(1))
START = time.monotonic()


def now():
    """Returns the seconds since the start of the run."""
    return time.monotonic() - START


class Ended(Exception):
    """The run cannot go on after a failure that is in the history."""


@dataclass
class Period:
    """A time in which something is wrong for a reason that the test knows."""

    reason: str
    start: float
    end: float = math.inf
    # Whether it outlasts its step. Otherwise it ends at the latest when the application has
    # recovered from that step.
    is_lasting: bool = False

    def overlaps(self, start, end):
        """Returns whether the period has a moment between these times."""
        return self.start <= end and start <= self.end


@dataclass
class Outage(Period):
    """A period in which the requests of some clients may fail."""

    clients: frozenset = frozenset()
    # Seconds for which requests may fail without a break. A plan does not say when in its command
    # that begins.
    longest: float = math.inf


@dataclass
class Loss:
    """Permission to lose the writes of a client that were made from `since` to `until`.

    The next check ends it.
    """

    client: str
    since: float
    reason: str
    until: float = math.inf


@dataclass(frozen=True)
class Failure:
    """A broken promise."""

    promise: str
    text: str


class History:
    """The record that steps write and checkers read. All methods can be called from any thread."""

    def __init__(self, on_event):
        self.events = []
        self.outages = []
        self.losses = []
        # Periods in which an alert, or a problem in `orlop status`, is justified.
        self.problems = []
        self.failures = []
        # The lines of the steps since the last check.
        self.steps = "the setup"
        self.on_event = on_event
        self.lock = threading.Lock()

    def log(self, text):
        """Adds an event to the timeline."""
        event = f"{now():7.1f}  " + text.rstrip().replace("\n", "\n" + " " * 11)
        with self.lock:
            self.events.append(event)
            self.on_event(event)

    def fail(self, promise, text):
        """Records a broken promise, once."""
        assert promise in PROMISES, promise
        failure = Failure(promise, text)
        if failure not in self.failures:
            self.failures.append(failure)
            self.log(f"BROKEN {promise}: {text}")

    def end(self, promise, text):
        """Records a broken promise after which further steps would prove nothing, and raises
        `Ended`.
        """
        self.fail(promise, text)
        raise Ended()

    def allow_outage(self, clients, reason, seconds=math.inf, longest=math.inf):
        """Lets the requests of these clients fail from now on."""
        outage = Outage(
            reason,
            now(),
            now() + seconds * TIMEOUT_FACTOR,
            clients=frozenset(clients),
            longest=longest * TIMEOUT_FACTOR,
        )
        self.outages.append(outage)
        if clients:
            limit = f" for {min(seconds, longest)} s" if min(seconds, longest) < math.inf else ""
            self.log(f"requests for {', '.join(sorted(clients))} may fail{limit}: {reason}")
            self.add_problem(reason)
        return outage

    def allow_loss(self, clients, reason, times=None, until=math.inf):
        """Lets these clients lose all writes, or those that were acknowledged after their time
        in `times`.
        """
        for client in sorted(clients):
            since = times[client] if times else -math.inf
            self.losses.append(Loss(client, since, reason, until))
            self.log(
                f"{client} may be lost"
                + (f" since {since:.1f}" if since > 0 else "")
                + f": {reason}"
            )

    def lift_limits(self):
        """Lets the open outages last until the recovery, because another step may have held up
        their commands.
        """
        for outage in self.outages:
            if outage.end == math.inf:
                outage.longest = math.inf

    def end_losses(self):
        """Records that the command which has announced losses has ended, so that later writes
        must stay.
        """
        for loss in self.losses:
            loss.until = min(loss.until, now())

    def add_problem(self, reason):
        """Records that something needs a person from now on."""
        problem = Period(reason, now())
        self.problems.append(problem)
        return problem

    def lasting_outages(self):
        """Returns the clients whose requests may go on failing after the present steps."""
        return {client for outage in self.outages if outage.is_lasting for client in outage.clients}

    def has_lasting_problem(self):
        """Returns whether something stays broken after the present steps."""
        return any(problem.is_lasting for problem in self.problems)

    def close_periods(self):
        """Ends the periods of the steps from which the application has just recovered."""
        for period in (*self.outages, *self.problems):
            if period.end == math.inf and not period.is_lasting:
                period.end = now()
