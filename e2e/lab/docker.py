"""Debian's Docker with Compose, on a host of the lab. `e2e/clients/prepare-docker` downloads it.

    @pytest.mark.needs(*docker.NEEDS)
    def test_container_runs(labs: Labs) -> None:
        engine = docker.start(labs.lan(1).hosts[0])
        engine.load_image(images.busybox())
        engine.docker("run", "box:1", "true")

The daemon has the network, the /run and the /var/lib of its host, and ends with the host.
"""

import secrets
import tempfile
from pathlib import Path

from lab import needs
from lab.commands import Argument
from lab.debian import Suite
from lab.hosts import Host
from lab.images import Image
from lab.waiting import wait_until

NEEDS = ("clients/prepare-docker", "iptables", "runc")
# Packages of Debian 13 that also run on Debian 12. Its runc does not.
PACKAGES = ("containerd", "docker-cli", "docker-compose", "docker.io", "tini")
INSTALL = """
for program in "$0"/usr/bin/* "$0"/usr/sbin/*; do
    [ ! -e "$program" ] || ln -sf "$program" /usr/local/bin
done
mkdir -p ~/.docker/cli-plugins /etc/docker
ln -sf "$0/usr/bin/docker-compose" ~/.docker/cli-plugins
echo '{}' >/etc/docker/daemon.json
"""


class Engine:
    """A running daemon. `docker` and `compose` run on its host, where root can also type them."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.docker = host.run.bind("docker", "--host", "unix:///run/docker.sock")
        self.compose = self.docker.bind("compose")

    def load_image(self, image: Image) -> None:
        with image.archive() as archive:
            self.docker("load", "--input", archive)


def directory() -> Path:
    """Returns the directory with the unpacked packages."""
    return needs.clients_directory() / "docker"


def start(host: Host, *flags: Argument) -> Engine:
    """Installs Docker on a host, and waits until its daemon answers."""
    host.shell(INSTALL, directory())

    # The lab removes the cgroups that this file names, also if no container runs at the end.
    cgroup = f"/orlop/docker-{secrets.token_hex(4)}"
    with (host.folder / "cgroups").open("a") as record:
        record.write(f"\n{cgroup}\n")
    host.spawn("dockerd", "dockerd", "--cgroup-parent", cgroup, "--log-level", "warn", *flags)

    engine = Engine(host)
    wait_until(
        lambda: engine.docker("version", check=False).ok,
        f"Docker answers on {host.name}",
        timeout=120,
        details=lambda: host.last_line("dockerd"),
    )
    return engine


def download() -> None:
    """Fills `directory`. Needs apt and an uplink."""
    with tempfile.TemporaryDirectory(dir=directory().parent) as scratch:
        root = Path(scratch, "root")
        Suite("trixie", Path(scratch, "apt")).unpack(PACKAGES, root)
        root.rename(directory())


if __name__ == "__main__":
    if not directory().exists():
        download()
    print(directory())
