"""The host of a replicated volume is given back to its provider."""

import json

import pytest

from lab import images, manifests
from lab.hosts import Labs
from lab.waiting import eventually
from trials.replicas.claims import REPLICATED
from trials.replicas.workloads import deployment_with_claims


@pytest.mark.needs("ssh", "sshd")
@pytest.mark.parametrize("flags", [[], ["--skip-check"]], ids=["checked", "unchecked"])
def test_node_remove(labs: Labs, flags: list[str]) -> None:
    """`node remove` moves a volume to its replica with all writes, and warns of the single copy."""
    # With a third node, there would be nothing to warn about.
    lab = labs.internet("a=public b=public laptop=home")
    lab.add_nodes("a", "b")
    orlop = lab.laptop.orlop
    with images.busybox().archive() as archive:
        orlop("image", "load", archive)

    container = {"image": f"cluster.local/default/{images.BOX}"}
    objects = manifests.object_list(
        manifests.claim("data", annotations=REPLICATED),
        deployment_with_claims("data", ["data"], container=container),
    )
    orlop("cordon", "a")
    orlop("apply", "-f", "-", stdin=json.dumps(objects))
    orlop("rollout", "status", "deployment/data")
    orlop("uncordon", "a")
    for attempt in eventually(120, interval=2):
        with attempt:
            status = orlop("status", check=False).output
            assert "data: b → a" in status
            assert "1 of 1 current" in status

    # The write is not synced, so only a clean switchover keeps it.
    orlop("exec", "deployment/data", "--", "sh", "-c", "echo orders >/data/row")
    output = orlop("node", "remove", "b", *flags).output
    assert "one copy" in output
    assert ("checking its replica" in output) == (not flags)

    orlop("rollout", "status", "deployment/data", timeout=60)
    assert orlop("exec", "deployment/data", "--", "cat", "/data/row").output == "orders"
