"""Adding, deleting and upgrading hosts that differ from a fresh cloud image."""

import re
from pathlib import Path

import pytest

from lab.api import condition
from lab.commands import Program
from lab.hosts import API_PORT, Lab, Labs
from lab.installation import next_release
from lab.waiting import assert_becomes, eventually
from trials.hosts.laptop import get, has_binary, root_at, timeout_flag

pytestmark = pytest.mark.needs("sshd")

NODE = "worker-b"


def test_rejoin_and_noexec(labs: Labs, work: Path) -> None:
    """On an unusual host, each command works or says what to do."""
    lab = labs.internet("a=public b=public laptop=home")
    lab.add_nodes("a")
    add = lab.laptop.orlop.bind("node", "add", root_at(lab["b"]), timeout_flag(45))

    check_capitals(lab, add)
    check_rejoin(lab, add)
    check_upgrade_with_noexec(lab, next_release(work))


def assert_node_is_ready(lab: Lab) -> None:
    assert_becomes(lambda: condition(get(lab, f"node/{NODE}"), "Ready"), "True", timeout=3)


def check_capitals(lab: Lab, add: Program) -> None:
    """A host with capitals in its name becomes a node (k3s#160)."""
    lab["b"].run("hostname", "Worker-B")

    result = add(check=False)
    if not result.ok:
        assert "--name" in result.output
        add("--name", NODE)
    assert_node_is_ready(lab)


def check_rejoin(lab: Lab, add: Program) -> None:
    """A deleted node can return (k3s#663), but not its certificate (kubernetes#81111)."""
    lab["b"].shell(f"cd /var/lib/orlop-agent/nodes/{NODE}; cp agent.crt agent.key /var/lib")
    copied_identity = "--cert /var/lib/agent.crt --key /var/lib/agent.key"
    url = f"https://{lab['a'].public_address}:{API_PORT}/api/v1/nodes/{NODE}"
    read_node = f"curl -sk -m 30 -o /dev/null -w '%{{http_code}}' {copied_identity} {url}"
    assert lab["b"].shell(read_node).stdout == "200"

    lab.laptop.orlop("delete", "node", NODE)
    result = add("--name", NODE, check=False)
    if not result.ok:
        assert re.search("orlop (node remove|token create|reset)", result.output)
        lab.laptop.orlop("node", "remove", NODE, "--ssh", root_at(lab["b"]))
        add("--name", NODE)

    assert_node_is_ready(lab)
    assert lab["b"].shell(read_node, check=False).stdout != "200"


def check_upgrade_with_noexec(lab: Lab, binary: Path) -> None:
    """With noexec on /var/lib, an upgrade works or names the cause (k3s#7501, k0sctl#679)."""
    orlop = lab.laptop.orlop
    lab["a"].shell("mount -o remount,bind,noexec /var/lib")

    # One host is enough, and takes less time.
    result = orlop(
        "upgrade", "--binary", binary, "--skip-node", NODE, timeout_flag(75), check=False
    )
    if result.ok:
        assert has_binary(lab["a"], binary)
    else:
        assert "noexec" in result.output

    for attempt in eventually(5):
        with attempt:
            assert orlop("get", "nodes", check=False, timeout=30).ok
