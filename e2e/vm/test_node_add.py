"""The life of a host with the real systemd: `node add`, `upgrade`, a reboot and `node remove`."""

from lab.commands import Program
from lab.guest import ORLOP, Guest, add_as_server
from lab.guest_image import HOST_NAME

FIRST_BINARY = "/root/orlop"
NEXT_BINARY = "/root/orlop-next"
INSTALLED_PATHS = [
    "/etc/systemd/system/orlop-server.service",
    ORLOP,
    "/var/lib/orlop/pki",
    "/var/lib/orlop/store",
]
# The status of the pod could be outdated, and a pod that a shutdown has stopped stays in the list.
REQUEST_PAGE = """
export KUBECONFIG=/root/kubeconfig
pod=$(orlop get pods -l app=web --field-selector status.phase=Running \
    -o 'jsonpath={.items[0].metadata.name}')
orlop get --raw "/api/v1/namespaces/default/pods/$pod:8080/proxy/"
"""


def test_node_add(guest: Guest) -> None:
    """An application survives an upgrade and a reboot, and a removed host runs nothing."""
    # `node add` must install the binary itself.
    guest.run("mv", ORLOP, FIRST_BINARY)
    orlop = add_as_server(guest, binary=FIRST_BINARY)

    identity = orlop("auth", "whoami").output
    assert "system:orlop:login:" in identity
    assert "system:masters" not in identity

    orlop("create", "deployment", "web", "--image=orlop.dev/demo:v1")
    orlop("rollout", "status", "deployment/web", "--timeout=10m")

    check_upgrade(guest, orlop)
    check_reboot(guest, orlop)
    check_removal(guest, orlop)


def server_state(guest: Guest) -> str:
    return guest.run("systemctl", "is-active", "orlop-server", check=False).output


def check_upgrade(guest: Guest, orlop: Program) -> None:
    # The next release is the same program with another digest.
    guest.shell(f"cp {FIRST_BINARY} {NEXT_BINARY}; echo next >>{NEXT_BINARY}")
    container_ids = "jsonpath={.items[*].status.containerStatuses[*].containerID}"
    get_containers = orlop.bind("get", "pods", "-l", "app=web", "-o", container_ids)
    containers = get_containers().stdout

    backup = ["--backup-dir=/root", "--key-file=/root/backup.key"]
    orlop("upgrade", "--binary", NEXT_BINARY, *backup, "--timeout=15m", timeout=900)

    guest.run("cmp", NEXT_BINARY, ORLOP)
    assert server_state(guest) == "active"
    guest.retry(REQUEST_PAGE)
    assert get_containers().stdout == containers


def check_reboot(guest: Guest, orlop: Program) -> None:
    guest.reboot()

    guest.retry(REQUEST_PAGE, 600)
    orlop("get", "--raw", "/readyz")
    assert server_state(guest) == "active"
    pid = guest.run("systemctl", "show", "--property=MainPID", "--value", "orlop-server").output
    guest.run("cmp", NEXT_BINARY, f"/proc/{pid}/exe")

    # Adding the host again does no harm.
    add_as_server(guest, "--binary", NEXT_BINARY, binary=FIRST_BINARY)
    orlop("rollout", "status", "deployment/web", "--timeout=10m")


def check_removal(guest: Guest, orlop: Program) -> None:
    assert not orlop("node", "remove", HOST_NAME, check=False).ok
    assert server_state(guest) == "active"

    orlop("node", "remove", HOST_NAME, "--delete-cluster")

    assert server_state(guest) != "active"
    assert guest.run("ls", "-d", *INSTALLED_PATHS, check=False).stdout == ""
    assert "/var/lib/orlop" not in guest.run("cat", "/proc/mounts").stdout
    assert guest.retry("! pgrep -a ^orlop", 60, check=False).ok
    in_containers = "grep -rs --include cgroup.procs . /sys/fs/cgroup/orlop"
    assert guest.shell(in_containers, check=False).stdout == ""
