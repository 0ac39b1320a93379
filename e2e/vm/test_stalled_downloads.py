"""The trial of the same name on cgroup v2, which also counts the buffers of sockets."""

from lab import needs
from lab.guest import ORLOP, Guest


def test_stalled_downloads(guest: Guest) -> None:
    """The gateway stays below its memory limit while 1,000 clients do not read."""
    guest.install(needs.program("kubectl"), "kubectl")
    guest.put(needs.E2E / "lab")
    guest.put(needs.E2E / "trials/operations/stalled_downloads.py")

    trial = ["python3", "-m", "lab.sandbox", "python3", "stalled_downloads.py"]
    result = guest.systemd_run("--pipe", f"--setenv=ORLOP_TEST_BINARY={ORLOP}", *trial, timeout=600)

    assert "cgroup v2" in result.stdout
