"""The only server restarts during the removal of a node."""

import pytest

from lab.hosts import Labs
from lab.waiting import wait_until
from trials.hosts.laptop import get

pytestmark = pytest.mark.needs("sshd")


def test_remove_during_restart(labs: Labs) -> None:
    """`orlop node remove` waits for a server that restarts while the Node is being deleted."""
    lab = labs.internet("a=public b=public laptop=home")
    lab.add_nodes("a", "b")

    # The finalizer keeps the command in its last step.
    patch_node = lab.laptop.orlop.bind("patch", "node", "b", "--type=merge", "-p")
    patch_node('{"metadata": {"finalizers": ["example.com/stay"]}}')

    with lab.laptop.orlop.start("node", "remove", "b") as removal:
        wait_until(
            lambda: "deletionTimestamp" in get(lab, "node/b")["metadata"],
            "the Node is being deleted",
            details=lambda: removal.output,
        )

        lab["a"].shell("systemctl stop orlop-server; sleep 4; systemctl start orlop-server")
        wait_until(
            lambda: patch_node('{"metadata": {"finalizers": null}}', check=False).ok,
            "the server has returned",
        )
        assert removal.wait(timeout=30, check=False).ok
