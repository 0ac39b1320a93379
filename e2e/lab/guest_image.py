"""The disk of the guest: a Debian 13 like a rented server, with AppArmor, Docker and ufw.

Building it needs root, mmdebstrap and an uplink, so `e2e/clients/prepare-guest` builds it before
the tests enter their sandbox.
"""

import hashlib
import shutil
import uuid
from pathlib import Path

from lab import needs
from lab.commands import run

HOST_NAME = "vm"
NETWORK = "192.0.2.0/24"
GATEWAY = "192.0.2.1"
ADDRESS = "192.0.2.10"

SUITE = "trixie"
PACKAGES = """
    apparmor btrfs-progs busybox-static ca-certificates curl dbus docker-cli docker.io e2fsprogs
    initramfs-tools iproute2 kmod libpam-systemd linux-image-cloud-amd64 linux-sysctl-defaults login
    mount multipath-tools nftables openssh-client openssh-server procps python3 systemd
    systemd-resolved systemd-sysv tcpdump udev ufw xfsprogs zstd
"""
FILES = {
    "etc/hostname": f"{HOST_NAME}\n",
    "etc/hosts": f"127.0.0.1 localhost\n127.0.1.1 {HOST_NAME}\n",
    "etc/systemd/network/10-eth0.network": f"""\
[Match]
Name=eth0
[Network]
Address={ADDRESS}/24
Gateway={GATEWAY}
DNS={GATEWAY}
IPv6AcceptRA=no
""",
}
# Runs in the root directory of the guest.
CONFIGURE = """
systemctl --quiet enable systemd-networkd systemd-resolved ufw
systemctl --quiet mask apt-daily.timer apt-daily-upgrade.timer systemd-firstboot
for unit in e2scrub_reap user@ getty-static; do
    ln -sf /dev/null /etc/systemd/system/$unit.service
done
ln -sf ../run/systemd/resolve/stub-resolv.conf /etc/resolv.conf

ufw allow 22,80,443,6443/tcp
sed -i s/^ENABLED=no/ENABLED=yes/ /etc/ufw/ufw.conf

# An emulated guest would need minutes to compile the hundred profiles of desktop programs.
find /etc/apparmor.d -maxdepth 1 -type f ! -name unix-chkpwd ! -name usr.bin.tcpdump \
    ! -name busybox ! -name runc ! -name unprivileged_userns -delete

mkdir -p /root/.ssh
ssh-keygen -q -t ed25519 -N '' -C guest -f /root/.ssh/id_ed25519
cp /root/.ssh/id_ed25519.pub /root/.ssh/authorized_keys
"""


def directory() -> Path:
    """Returns the directory of the image and its snapshots. Its name depends on the recipe."""
    recipe = repr((SUITE, PACKAGES, FILES, CONFIGURE)).encode()
    return needs.clients_directory() / "guest" / hashlib.sha256(recipe).hexdigest()[:12]


def is_built() -> bool:
    return (directory() / "root.img").exists()


def build() -> None:
    """Writes root.img, vmlinuz, initrd.img and root's SSH key. Removes earlier images."""
    image = directory()
    root = image / "root"
    run("rm", "-rf", "--one-file-system", image.parent)
    image.mkdir(parents=True)

    options = ["--mode=root", "--variant=apt", "--dpkgopt=force-unsafe-io"]
    packages = "--include=" + ",".join(PACKAGES.split())
    run("unshare", "--mount", "mmdebstrap", *options, packages, SUITE, root, timeout=3600)

    for name, content in FILES.items():
        (root / name).write_text(content)
    (root / "etc/machine-id").write_text(f"{uuid.uuid4().hex}\n")
    # ufw tries out rules, which must not reach the firewall of this host.
    run("unshare", "--net", "chroot", root, "sh", "-ec", CONFIGURE)

    for name in ("vmlinuz", "initrd.img", "root/.ssh/id_ed25519"):
        shutil.copy(root / name, image)
    run("mke2fs", "-q", "-t", "ext4", "-d", root, image / "root.partial", "16G", timeout=1200)
    (image / "root.partial").rename(image / "root.img")
    run("rm", "-rf", "--one-file-system", root)
