"""OpenSSH on the hosts. One key, in the directory of the lab, lets any host log in to any other."""

from pathlib import Path

from lab import needs
from lab.commands import run
from lab.simulation.machines import Machine
from lab.waiting import wait_until


def client_key(host: Machine) -> Path:
    return host.folder.parent / "ssh-key"


def host_key(host: Machine) -> Path:
    return host.folder / "ssh-host-key"


def create_key(path: Path) -> None:
    """Creates a key pair, unless it exists."""
    if not path.exists():
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path)


def configure_client(host: Machine) -> None:
    """Writes the settings of `ssh` for a host that has not booted yet."""
    (host.folder / "etc/ssh").mkdir()
    (host.folder / "etc/ssh/ssh_config").write_text(
        f"IdentityFile {client_key(host)}\n"
        "IdentitiesOnly yes\n"
        "UserKnownHostsFile /var/lib/known_hosts\n"
        "StrictHostKeyChecking accept-new\n"
    )


def start_server(host: Machine) -> None:
    """Starts the server, unless it runs, and waits until it listens. The keys must exist."""
    if host.is_active("sshd"):
        return

    options = [
        f"-oAuthorizedKeysFile={client_key(host)}.pub .ssh/authorized_keys",
        "-oStrictModes=no",
        "-oUsePAM=no",
        "-oPasswordAuthentication=no",
        "-oSubsystem=sftp internal-sftp",
    ]
    earlier = len(host.log("sshd"))
    host.shell("mkdir -p /run/sshd; id sshd || useradd --system sshd")
    host.spawn("sshd", needs.program("sshd"), "-De", "-f/dev/null", "-h", host_key(host), *options)

    wait_until(
        lambda: "Server listening" in host.log("sshd")[earlier:],
        f"the SSH server of {host.name} listens",
        interval=0.05,
        details=lambda: host.log("sshd"),
    )
