"""The files of a fresh host, which programs/init.sh mounts over those of the real machine."""

import os
import re
import secrets
import shlex
import stat
from pathlib import Path

from lab.simulation import python_program
from lab.simulation.machines import HOME


def create(folder: Path, orlop: Path | None, name_server: str, logs_on_disk: bool) -> None:
    """Creates the folder of a host. `orlop` is the target of its /usr/local/bin/orlop."""
    for path in ("etc/systemd/system", "etc.work", "bin", "bin.work", "lib/root"):
        (folder / path).mkdir(parents=True)

    # Cgroups are named after the real path of the data directory, which must differ between hosts.
    for name in ("orlop", "orlop-agent"):
        (folder / "data" / name).mkdir(parents=True)
        (folder / "lib" / name).symlink_to(folder / "data" / name)

    if logs_on_disk:
        (folder / "data/log").mkdir()
        (folder / "log").symlink_to("data/log")
    else:
        (folder / "log").mkdir()

    _create_programs(folder / "bin", orlop)
    _create_settings(folder / "etc", folder.name, name_server)


def _create_programs(directory: Path, orlop: Path | None) -> None:
    if orlop:
        (directory / "orlop").symlink_to(orlop.resolve())
    else:
        _hide(directory / "orlop")

    for name in ("systemctl", "journalctl"):
        command = shlex.join([*python_program("systemd"), name])
        (directory / name).write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        (directory / name).chmod(0o755)


def _create_settings(etc: Path, host: str, name_server: str) -> None:
    os.setxattr(etc / "systemd/system", "trusted.overlay.opaque", b"y")
    _hide(etc / "orlop")
    _hide(etc / "rc.local")

    users = Path("/etc/passwd").read_text()
    (etc / "passwd").write_text(re.sub(r"(?m)^(root(:[^:]*){4}):[^:]*", rf"\1:{HOME}", users))
    (etc / "hostname").write_text(f"{host}\n")
    (etc / "machine-id").write_text(f"{secrets.token_hex(16)}\n")
    (etc / "resolv.conf").write_text(f"nameserver {name_server}\n")
    (etc / "hosts").write_text(f"127.0.0.1 localhost {host}\n::1 localhost\n")


def _hide(path: Path) -> None:
    """Hides a file of the real machine. For overlayfs, the character device 0:0 is a whiteout."""
    os.mknod(path, stat.S_IFCHR, 0)
