"""`orlop node add` checks a host before it changes anything."""

import sys

import pytest

from lab.hosts import Lab, Labs
from trials.hosts.laptop import OCCUPY_PORT_53, existing_files, root_at, timeout_flag
from trials.replicas import without_fsopen

pytestmark = pytest.mark.needs("sshd")

INSTALLED_FILES = "/usr/local/bin/orlop /etc/orlop /etc/systemd/system/orlop-*.service"


@pytest.fixture
def lab(labs: Labs) -> Lab:
    return labs.internet("a=public laptop=home")


def assert_added_or_untouched(lab: Lab) -> None:
    result = lab.laptop.orlop(
        "node", "add", root_at(lab["a"]), "--server", timeout_flag(45), check=False
    )
    if not result.ok:
        assert existing_files(lab["a"], INSTALLED_FILES) == [], result.output


def test_private_network(lab: Lab) -> None:
    """A host that routes 10.0.0.0/8 gets free ranges, or is refused before the installation.

    See hcloud-cloud-controller-manager#576.
    """
    lab["a"].shell("""
        ip link add ens10 up type bridge
        ip addr add 10.0.0.2/32 dev ens10
        ip route add 10.0.0.0/8 dev ens10
    """)
    assert_added_or_untouched(lab)


def test_firewall(lab: Lab) -> None:
    """A host that admits only SSH and the web works, or is refused before the installation.

    See k3s#1280 and k3s#6002.
    """
    lab["a"].firewall(22, 80, 443)
    assert_added_or_untouched(lab)


def test_dns_port(lab: Lab) -> None:
    """A host on which Pi-hole listens on port 53 of all addresses becomes a node (uncloud#16)."""
    lab["a"].spawn("dns", *OCCUPY_PORT_53)
    lab.add_nodes("a", flags=[timeout_flag(45)])


def test_missing_features(lab: Lab) -> None:
    """A host that lacks what only some pods need becomes a node, with advice for its kind."""
    host = lab["a"]
    host.shell("echo lxc >/run/systemd/container; mount --bind /dev/null /dev/loop-control")
    # Cgroup v2 would need a boot to lose a controller.
    lacks_memory = host.run("umount", "/sys/fs/cgroup/memory", check=False).ok

    output = lab.laptop.orlop("node", "add", root_at(host), timeout_flag(120)).output

    assert "warn  loop devices" in output
    assert "Proxmox" in output
    assert ("the memory controller is missing" in output) == lacks_memory

    doctor = host.run(sys.executable, without_fsopen.__file__, "orlop", "doctor", check=False)
    assert "warn  tracefs" in doctor.output


def test_exiting_unit(lab: Lab) -> None:
    """The command ends with the log of a server that keeps exiting, long before its timeout."""
    lab["a"].shell('mkdir /etc/orlop; echo "service-cidr: 10.96.0.0/30" >/etc/orlop/config.yaml')

    result = lab.laptop.orlop(
        "node", "add", root_at(lab["a"]), timeout_flag(600), check=False, timeout=120
    )
    assert result.status == 1
    assert "keeps exiting" in result.output
    assert "too small" in result.output
