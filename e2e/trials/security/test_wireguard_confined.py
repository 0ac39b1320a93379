"""The WireGuard process, which parses packets from the internet."""

import pytest

from lab.hosts import Labs
from lab.installation import start_demo_pod
from lab.waiting import assert_becomes

WIREGUARD_UID = "65521"
SECCOMP_FILTER_MODE = "2"


@pytest.mark.needs("sshd")
def test_wireguard_confined(labs: Labs) -> None:
    """It has its own user, no capabilities and a seccomp filter, and cannot reach the CA's key."""
    # One tunnel is enough.
    lab = labs.internet("a=public b=public laptop=home")
    lab.add_nodes("a", "b")
    server = lab["a"]
    process = "/proc/" + server.run("pgrep", "-x", "orlop-wireguard").output

    lines = server.run("cat", f"{process}/status").stdout.splitlines()
    status = {line.split(":")[0]: line.split()[1:] for line in lines}
    assert status["Uid"] == [WIREGUARD_UID] * 4
    assert int(status["CapPrm"][0], 16) == 0
    assert status["Seccomp"] == [SECCOMP_FILTER_MODE]

    # An empty root directory has no path to ca.key.
    assert server.run("ls", "-A", f"{process}/root/").output == ""

    # Without its helper, the process is replaced, and traffic goes on.
    address = start_demo_pod(lab.laptop.orlop, "web", "b")
    server.shell("kill -KILL $(pgrep -x orlop-wg-helper)")
    assert_becomes(server.path(process).exists, False, timeout=15)
    assert server.answers(f"http://{address}:8080/")
