"""Fixtures that start the lab's guest. Each test has its own guest, which it may damage."""

from collections.abc import Iterator

import pytest

from lab import needs
from lab.guest import QEMU, Guest, booted_snapshot, has_kvm, server_snapshot
from lab.waiting import scaled

# How much longer a command takes in an emulated guest.
EMULATION_FACTOR = 10


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.needs("clients/prepare-guest", QEMU, "qemu-img", "ssh", "strip"))
    item.add_marker(pytest.mark.timeout(scaled(2 * 3600)))


@pytest.fixture(autouse=True)
def _longer_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    if not has_kvm():
        monkeypatch.setenv("ORLOP_TIMEOUT_FACTOR", f"{scaled(EMULATION_FACTOR):.0f}")


@pytest.fixture
def bare_guest() -> Iterator[Guest]:
    """A guest without Orlop."""
    with Guest(booted_snapshot()) as guest:
        yield guest


@pytest.fixture
def guest() -> Iterator[Guest]:
    """A guest that has the binary under test, but no cluster."""
    with Guest(booted_snapshot()) as guest:
        guest.install(needs.orlop_binary(), "orlop")
        yield guest


@pytest.fixture
def server() -> Iterator[Guest]:
    """A guest that `orlop node add --server` has made the only host of a cluster."""
    with Guest(server_snapshot()) as guest:
        yield guest
