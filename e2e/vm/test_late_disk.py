"""The data directory is on a second disk with `nofail`, as cloud providers advise."""

from lab.guest import SPARE_DISK, Guest, add_as_server
from vm import project

MOUNT_DISK = f"""
mkfs.ext4 -q {SPARE_DISK}
mkdir /var/lib/orlop
echo "{SPARE_DISK} /var/lib/orlop ext4 discard,nofail,defaults 0 2" >>/etc/fstab
mount /var/lib/orlop
"""
SLOW_CHECK = "[Service]\nExecStartPre=sleep 120\n"


def test_late_disk(guest: Guest) -> None:
    """If the disk's check takes two minutes, the server waits, and the site returns by itself."""
    guest.shell(MOUNT_DISK)
    add_as_server(guest)
    project.deploy(guest, project.WEB_SITE)
    guest.write("/etc/systemd/system/systemd-fsck@.service.d/slow.conf", SLOW_CHECK)

    guest.reboot()
    guest.retry("mountpoint /var/lib/orlop")

    # A bind mount shows what the disk covers. A certificate authority there is a new cluster.
    covered = guest.shell("mount --bind / /mnt; find /mnt/var/lib/orlop -maxdepth 2").stdout.split()
    assert "/mnt/var/lib/orlop/pki/ca.crt" not in covered
    assert project.fetch(guest, seconds=300, check=False).ok

    shutdown = guest.shell("journalctl --boot=-1 --unit=var-lib-orlop.mount").stdout
    assert "Unmounted" in shutdown
    assert "Failed unmounting" not in shutdown
