"""The mount point of a late or missing disk is not taken for an empty directory."""

from pathlib import Path

import pytest

from lab import images
from lab.app import App
from lab.hosts import Labs
from lab.installation import install
from lab.simulation.programs.systemd import STOPPING
from lab.waiting import eventually

MOUNT_POINT = "/var/lib/disk"
FSTAB = f"LABEL=data {MOUNT_POINT} ext4 nofail 0 2\n"
REFUSAL = f"is not mounted at {MOUNT_POINT}"


@pytest.mark.gate
def test_data_directory_of_fstab(labs: Labs) -> None:
    """Neither a server nor an agent writes to the mount point."""
    (host,) = labs.lan(1).hosts
    host.path("/etc/fstab").write_text(FSTAB)
    host.run("mkdir", MOUNT_POINT)

    for role in ("server", "agent"):
        result = host.orlop(role, "--data-dir", f"{MOUNT_POINT}/orlop", check=False)
        assert not result.ok
        assert REFUSAL in result.output
    assert not list(host.path(MOUNT_POINT).iterdir())


@pytest.mark.needs("mkfs.ext4")
def test_disk_without_fstab(labs: Labs, work: Path) -> None:
    """A shutdown frees the data disk, and the server remembers that it needs this disk."""
    (host,) = labs.internet("a=public", ssh=False, disk_mib=4096).hosts
    host.run("mkdir", "-p", "/etc/orlop")
    cluster = install([host], server_flags=["--enable-agent"])
    app = App(cluster.create_namespace("shop"), work)
    app.load_image(images.busybox())
    app.write_compose(f"""
        services:
          web:
            image: {images.BOX}
            command: httpd -f -p 8080 -h /data
            stop_grace_period: 1s
            volumes: [data:/data]
            x-orlop: {{host: {app.host}, port: 8080}}
        volumes:
          data:
    """)
    app.deploy()

    # systemd unmounts the disk when the unit has stopped, before it ends the other processes.
    host.run("install", "-D", "/dev/null", STOPPING)
    host.stop("server")
    # Like systemd, this unmounts what is below the disk first.
    unmounted = host.run("umount", "--recursive", host.data, check=False)
    assert unmounted.ok, unmounted.output + host.shell("ps ax; cat /proc/mounts").stdout

    result = host.orlop("server", "--data-dir", host.server_dir, check=False)
    assert f"is not mounted at {host.data}" in result.output


def test_absolute_path_of_a_service(labs: Labs, work: Path) -> None:
    """A service starts only when the disk of its directory is there, and sees its data."""
    (host,) = labs.lan(1).hosts
    cluster = install([host], server_flags=["--enable-agent"])
    host.path("/etc/fstab").write_text(FSTAB)
    host.shell(f"mkdir -p {MOUNT_POINT} /var/lib/content/db; echo rows >/var/lib/content/db/table")

    app = App(cluster.create_namespace("shop"), work)
    app.load_image(images.busybox())
    app.write_compose(f"""
        x-orlop: {{rollout: {{observation: 1s}}}}
        services:
          db:
            image: {images.BOX}
            command: sleep 3600
            volumes: ["{MOUNT_POINT}/db:/data"]
    """)
    with app.deploy.start("--yes") as release:
        for attempt in eventually():
            with attempt:
                assert REFUSAL in app.namespace.kubectl("get", "events").stdout, release.output
        assert not list(host.path(MOUNT_POINT).iterdir())

        host.run("mount", "--bind", "/var/lib/content", MOUNT_POINT)
        release.wait()
    assert app.shell("db", "cat /data/table") == "rows"
