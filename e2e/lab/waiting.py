"""Waiting for a condition. Timeouts are seconds, and are multiplied by ORLOP_TIMEOUT_FACTOR.

`wait_until` is for the steps that prepare a test, and raises `WaitTimeout`. The other functions are
for what the test claims, and raise `AssertionError`. The difference keeps a broken preparation from
passing as an expected failure.
"""

import os
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

T = TypeVar("T")

DEFAULT_TIMEOUT = 60
DEFAULT_INTERVAL = 0.5

# Makes pytest report a failure at the line of the test.
__tracebackhide__ = True


class WaitTimeout(Exception):
    """A state that the test relies on was not reached in time."""


def scaled(seconds: float) -> float:
    """Returns a timeout, multiplied by ORLOP_TIMEOUT_FACTOR."""
    factor = os.environ.get("ORLOP_TIMEOUT_FACTOR", "1")
    if not factor.isdigit() or int(factor) == 0:
        raise ValueError(f"ORLOP_TIMEOUT_FACTOR must be a positive integer, but is {factor!r}")
    return seconds * int(factor)


def ticks(seconds: float, interval: float = DEFAULT_INTERVAL) -> Iterator[None]:
    """Yields at once and after each interval. The last tick begins after `seconds`, unscaled."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        yield
        time.sleep(interval)
    yield


def poll(read: Callable[[], T], timeout: float, interval: float = DEFAULT_INTERVAL) -> T:
    """Returns the first true value of `read`, or its last value after the timeout.

    It is for programs that record a failure and go on. Tests use the functions that raise.
    """
    for _ in ticks(scaled(timeout), interval):
        if value := read():
            break
    return value


def wait_until(
    read: Callable[[], T | None],
    what: str,
    timeout: float = DEFAULT_TIMEOUT,
    interval: float = DEFAULT_INTERVAL,
    details: Callable[[], object] | None = None,
) -> T:
    """Returns the first true value of `read`.

    `what` completes the sentence "waited until …". After a timeout, `details` adds to the error.
    """
    if value := poll(read, timeout, interval):
        return value

    message = f"waited {scaled(timeout):g} s in vain until {what}"
    raise WaitTimeout(f"{message}: {details()}" if details else message)


class Attempt:
    """One round of `eventually`: a context manager that keeps a failed assertion for later."""

    def __init__(self) -> None:
        self.failure: AssertionError | None = None

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        if isinstance(error, AssertionError):
            self.failure = error
        return self.failure is not None


def eventually(
    timeout: float = DEFAULT_TIMEOUT, interval: float = DEFAULT_INTERVAL
) -> Iterator[Attempt]:
    """Repeats a block until its assertions hold. After the timeout, raises the last failure.

    Example:
        for attempt in eventually():
            with attempt:
                assert "ready" in namespace.logs("web")
    """
    for _ in ticks(scaled(timeout), interval):
        attempt = Attempt()
        yield attempt
        if attempt.failure is None:
            return
        failure = attempt.failure
    raise failure


def assert_becomes(
    read: Callable[[], object],
    expected: object,
    timeout: float = DEFAULT_TIMEOUT,
    interval: float = DEFAULT_INTERVAL,
) -> None:
    """Asserts that `read` returns `expected` within the timeout."""
    for attempt in eventually(timeout, interval):
        with attempt:
            actual = read()
            assert actual == expected, f"got {actual!r} instead of {expected!r}"


def assert_stays(
    read: Callable[[], object], expected: object, seconds: float, interval: float = DEFAULT_INTERVAL
) -> None:
    """Asserts that `read` returns `expected` during the whole time, which is not scaled."""
    for _ in ticks(seconds, interval):
        actual = read()
        assert actual == expected, f"got {actual!r} instead of {expected!r}"
