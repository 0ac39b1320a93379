"""A copy of a node's disk boots beside the original."""

from pathlib import Path

import pytest

from lab.hosts import Host, Labs
from lab.waiting import assert_becomes, eventually
from trials.hosts.laptop import start_pod, status, why

pytestmark = pytest.mark.needs("sshd")

SYSTEM_FILES = (
    "etc/orlop",
    "etc/machine-id",
    "etc/systemd/system/orlop-agent.service",
    "usr/local/bin/orlop",
)


def test_cloned_disk(labs: Labs, work: Path) -> None:
    """Only the original runs the node's pods, and `orlop status` reports the two machines."""
    lab = labs.internet("a=public b=public c=public laptop=home", with_orlop=True)
    original = lab["b"]
    clone = lab["c"]
    lab.add_nodes("a", "b")
    start_pod(lab, "db", "b")

    original.run("tar", "-C", "/", "-cf", work / "system.tar", *SYSTEM_FILES)
    # The hosts of a lab share a file system and the cgroups, so the clone needs other paths.
    clone.shell(f"""
        tar -C / -xf {work}/system.tar
        hostname b
        cp -a {original.agent_dir}/. {clone.agent_dir}/
        cd {clone.agent_dir}/nodes/b
        sed -i 's#{original.folder}/#{clone.folder}/#g' agent.json runtime.json
        sed -i 's#"/orlop/#"/orlop/copy-#' agent.json runtime.json
        systemctl start orlop-agent
    """)

    for attempt in eventually(40, interval=1):
        with attempt:
            explanation = why(lab, "node/b")
            assert "two machines" in explanation
            assert original.public_address in explanation
            assert clone.public_address in explanation
    assert "two machines" in status(lab)

    def hosts_with_pod() -> list[Host]:
        return [host for host in (original, clone) if host.in_pod("true", check=False).ok]

    assert_becomes(hosts_with_pod, [original], timeout=15)
