"""Programs that check themselves, on cgroup v2 and with a kernel that has NFS."""

import os
from pathlib import Path

import pytest

from lab.guest import ORLOP, Guest


def run_rust_tests(guest: Guest, variable: str, *arguments: str) -> str:
    """Runs the test program that an environment variable names, and returns its output."""
    guest.install(Path(os.environ[variable]), "rust-tests")
    output = guest.systemd_run("--pipe", "rust-tests", *arguments, timeout=600).output
    assert " 0 passed" not in output
    return output


def test_demo(guest: Guest) -> None:
    """All steps of `orlop demo` succeed."""
    result = guest.systemd_run("--pipe", ORLOP, "demo", timeout=600)

    # With simulated nodes, the demo would leave this step out.
    assert "kill a container" in result.output


@pytest.mark.needs("ORLOP_TEST_RUNTIME_TESTS")
def test_runtime(bare_guest: Guest) -> None:
    """All tests of the container runtime run and pass, except the test that needs cgroup v1."""
    skip = ["--skip", "same_rules_on_cgroup_v2"]
    assert "ignored (needs" not in run_rust_tests(bare_guest, "ORLOP_TEST_RUNTIME_TESTS", *skip)


@pytest.mark.needs("ORLOP_TEST_VOLUME_TESTS")
def test_nfs(bare_guest: Guest) -> None:
    """The tests of the interface to the kernel's NFS pass."""
    run_rust_tests(bare_guest, "ORLOP_TEST_VOLUME_TESTS", "--ignored", "nfs::")
