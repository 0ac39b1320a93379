"""A preview has a pod without a controller, on a host that needs a reboot."""

import re

import pytest

from lab.commands import Program
from lab.hosts import Labs
from lab.installation import start_demo_pod
from lab.waiting import wait_until
from trials.hosts.reboots import ask_for_reboot, open_window_flags
from trials.security.tenants import create_preview


def reboot_state(orlop: Program) -> str:
    annotations = orlop("get", "node/b", "-o", "json").json()["metadata"]["annotations"]
    return annotations.get("orlop.dev/reboot", "")


@pytest.mark.needs("sshd")
@pytest.mark.xfail(
    raises=AssertionError,
    reason="the drain before a reboot refuses a pod without a controller, even in a preview",
)
def test_preview_stops_reboots(labs: Labs) -> None:
    """The pod does not keep the host from its reboot for security updates."""
    # Only the server and the rebooting node take part.
    lab = labs.internet("a=public b=public laptop=home")
    lab.add_nodes("a", "b")
    orlop = lab.laptop.orlop
    job = create_preview(lab["a"].cluster().namespace("shop"))
    start_demo_pod(job.orlop, "web", "b", job.name)

    ask_for_reboot(lab["b"])
    orlop("node", "auto-reboot", "enable", *open_window_flags(), "--yes")

    outcome = wait_until(
        lambda: re.search("Ended|Rebooting", reboot_state(orlop)),
        "a reboot is attempted",
        timeout=120,
        interval=3,
        details=lambda: orlop("status", check=False).output,
    )
    assert outcome.group() == "Rebooting", lab["a"].journal("orlop-server")[-1000:]
