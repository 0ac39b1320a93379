"""Runs a command in network, mount and PID namespaces of its own: `python -m lab.sandbox COMMAND`.

The sandbox has no uplink, and its own /run, /var/log, HOME and TMPDIR. When the command ends or is
interrupted, its processes, mounts, cgroups and files are removed. ORLOP_TEST_KEEP=1 keeps files.

pytest runs in a sandbox, and so does each of its workers. A worker runs one test at a time, so a
test can use any port and address.
"""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from lab import cgroups, needs
from lab.simulation import disks

# Names the directory of the sandbox, and is set only inside of it.
DIRECTORY_VARIABLE = "ORLOP_TEST_SANDBOX"
UNSHARE = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child=TERM", "--mount-proc"]
SET_UP = """
ip link set lo up
mount --make-rshared /
mount -t tmpfs -o mode=755 none /run
mount -t tmpfs -o mode=755 none /var/log
"""


def is_inside() -> bool:
    """Returns whether this process runs in a sandbox."""
    return DIRECTORY_VARIABLE in os.environ


def directory() -> Path:
    """Returns a directory that is removed with the sandbox."""
    return Path(os.environ[DIRECTORY_VARIABLE])


def _run_as_init(command: list[str]) -> int:
    """Runs the command below process 1 of the sandbox, and returns its exit status."""
    # The paths of Unix sockets are short, so nested sandboxes do not nest their directories.
    parent = directory().parent if is_inside() else None
    work = Path(tempfile.mkdtemp(prefix="lab-", dir=parent))
    work.chmod(0o755)

    # Ctrl-C also reaches the command, which then ends by itself.
    signal.signal(signal.SIGINT, lambda *_: None)
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        subprocess.run(["sh", "-ec", SET_UP], check=True)
        child = subprocess.Popen(command, env=_environment(work))
        while True:
            pid, status = os.wait()
            if pid == child.pid:
                return os.waitstatus_to_exitcode(status) & 255
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        _clean_up(work)


def _environment(work: Path) -> dict[str, str]:
    """Returns the variables of the command, without the user's cluster and proxies."""
    (work / "home").mkdir()
    (work / "tmp").mkdir()
    (work / "tmp").chmod(0o1777)

    inherited = {
        name: value
        for name, value in os.environ.items()
        if not re.fullmatch(r"KUBECONFIG|XDG_\w+|\w+_proxy", name, re.IGNORECASE)
    }
    own = {DIRECTORY_VARIABLE: work, "HOME": work / "home", "TMPDIR": work / "tmp"}
    return inherited | {name: str(path) for name, path in own.items()}


def _clean_up(work: Path) -> None:
    roots = cgroups.roots_of_processes(Path("/proc"))
    cgroups.thaw(roots)
    disks.thaw_mounts(str(work.parent / "lab-"))

    # For process 1, -1 means the other processes of its own PID namespace.
    with contextlib.suppress(ChildProcessError, ProcessLookupError):
        os.kill(-1, signal.SIGKILL)
        while True:
            os.wait()

    cgroups.remove(roots)
    if os.environ.get("ORLOP_TEST_KEEP"):
        print(f"kept {work}", file=sys.stderr)
    else:
        remove_tree(work)


def remove_tree(path: Path) -> None:
    """Removes a directory, after unmounting everything below it."""
    mounts = [Path(line.split()[1]) for line in Path("/proc/mounts").read_text().splitlines()]
    for mount in reversed(mounts):
        if mount.is_relative_to(path):
            # This fails if the mount has gone with a peer.
            subprocess.run(["umount", "--lazy", mount], stderr=subprocess.DEVNULL, check=False)
    shutil.rmtree(path, ignore_errors=True)


def main() -> None:
    command = sys.argv[1:]
    os.environ["PATH"] = needs.search_path()

    if command[0] == "--init" and os.getpid() == 1:
        sys.exit(_run_as_init(command[1:]))

    # Without root, pytest can still list the tests and say what they need.
    if not needs.missing(["root", "ip", "unshare"]):
        command = [*UNSHARE, sys.executable, "-m", "lab.sandbox", "--init", *command]
    os.execvp(command[0], command)


if __name__ == "__main__":
    main()
