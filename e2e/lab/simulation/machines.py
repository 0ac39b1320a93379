"""Machines: hosts, routers and the internet.

A machine is a set of namespaces that ends with its process 1. Its state is in its folder, so any
process can use a machine that another process has started.
"""

import contextlib
import ctypes
import glob
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from lab import cgroups, needs
from lab.commands import Argument, Program, run
from lab.simulation import PROGRAMS, LabError, disks
from lab.waiting import wait_until

# Home directory of root on a host.
HOME = "/var/lib/root"
DAEMON = ("sh", PROGRAMS / "daemon.sh")


class Machine:
    """A machine, whether it runs or not. `folder` has the same path inside and outside of it."""

    def __init__(self, folder: Path) -> None:
        self.name = folder.name
        self.folder = folder
        self.disk_image = folder / "disk"

        path = f"/usr/local/bin:{needs.search_path()}"
        variables = {"HOME": HOME, "PATH": path, "LAB_DIR": str(folder.parent)}
        # Signals to a process of `run.start` do not reach the command: use `spawn` and `stop`.
        self.run = Program(("sh", PROGRAMS / "enter.sh", folder), variables)
        self.shell = self.run.bind("sh", "-ec")

    def __repr__(self) -> str:
        return self.name

    def find_pid(self) -> int | None:
        """Returns the ID of process 1 as seen from outside, or None if the machine is off."""
        try:
            pid, started = (self.folder / "init").read_text().split()
        except FileNotFoundError:
            return None
        # The start time guards against a reused ID.
        return int(pid) if _start_time(pid) == started else None

    @property
    def pid(self) -> int:
        """Like `find_pid`, but raises `LabError` if the machine is off."""
        pid = self.find_pid()
        if pid is None:
            raise LabError(f"{self.name} is off")
        return pid

    def path(self, path: str | Path) -> Path:
        """Returns where the test sees a file of the running machine.

        Symbolic links with an absolute target lead out of the machine.
        """
        return Path(f"/proc/{self.pid}/root{path}")

    # === Network ===

    def configure(self, script: str, stdin: str | None = None) -> None:
        """Runs a script in only the network namespace, where the `pid` of each machine is valid."""
        run("nsenter", f"--target={self.pid}", "--net", "sh", "-ec", script, stdin=stdin)

    @contextlib.contextmanager
    def network(self) -> Iterator[None]:
        """Moves the calling thread, and what it starts, to the network of the machine."""
        with open("/proc/thread-self/ns/net") as own, open(f"/proc/{self.pid}/ns/net") as other:
            _set_namespace(other)
            try:
                yield
            finally:
                _set_namespace(own)

    # === Daemons ===

    def spawn(self, name: str, *command: Argument, restart: bool = False) -> None:
        """Starts a daemon. With `restart`, it starts again a second after each exit."""
        if self.find_pid() is None:
            raise LabError(f"cannot start {name}: {self.name} is off")

        (self.folder / f"{name}.active").touch()
        if restart:
            (self.folder / f"{name}.restart").touch()
        self.run("setsid", "--fork", *DAEMON, "run", self.folder / name, *command)

    def stop(self, name: str, how: signal.Signals = signal.SIGTERM) -> None:
        """Sends a signal to a daemon, if it runs, and waits until it has ended."""
        self.run(*DAEMON, "stop", self.folder / name, int(how))

    def is_active(self, name: str) -> bool:
        """Returns whether a daemon runs, or is about to be restarted."""
        return (self.folder / f"{name}.active").exists()

    def log(self, name: str) -> str:
        """Returns the output of a daemon, of all boots. It is empty before the first start."""
        path = self.folder / f"{name}.log"
        return path.read_text(errors="replace") if path.exists() else ""

    def last_line(self, name: str) -> str:
        """Returns the last line of `log`, without its timestamp."""
        line = self.log(name).strip().rpartition("\n")[2]
        return re.sub(r"^\S+Z +", "", line)

    # === Namespaces ===

    def create_namespaces(self, own_network: bool = True) -> None:
        """Starts process 1. Without `own_network`, the machine shares the network of the caller."""
        self.folder.mkdir(exist_ok=True)
        unshare = run.bind("setsid", "--fork", "unshare", "--uts", "--ipc", "--pid", "--fork")
        # As a slave, the machine does not hold on to file systems that the caller unmounts.
        unshare = unshare.bind("--mount", "--propagation=slave")
        if own_network:
            unshare = unshare.bind("--net")

        init = unshare.bind("bash", PROGRAMS / "init.sh", self.name, self.folder)
        with (
            open(self.folder / "init.log", "w") as log,
            init.popen(stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log) as process,
        ):
            assert process.stdout
            pid = process.stdout.readline().decode().strip()
        if not pid:
            raise LabError(f"cannot start {self.name}: {self.log('init')}")
        write_atomically(self.folder / "init", f"{pid} {_start_time(pid)}\n")

        if own_network:
            self.configure("ip link set lo up")
            self.set_sysctls({"net.ipv6.conf.default.accept_dad": 0})

    def set_sysctls(self, values: dict[str, int]) -> None:
        """Sets network parameters, except those of modules that the kernel has not loaded."""
        with self.network():
            for name, value in values.items():
                path = Path("/proc/sys", *name.split("."))
                if path.parent.exists():
                    path.write_text(str(value))

    def remove_namespaces(self, keep_unsynced: bool = False) -> None:
        """Kills all processes, removes their cgroups, and waits until the disk is unmounted."""
        roots = self._record_cgroups()
        if pid := self.find_pid():
            self._kill(pid, roots, keep_unsynced)

        for pattern in ("init", "*.pid", "*.active", "*.restart"):
            for path in self.folder.glob(pattern):
                path.unlink()
        cgroups.remove(roots)
        if self.disk_image.exists():
            disks.release(self.disk_image)

    def _kill(self, pid: int, cgroup_roots: set[str], keep_unsynced: bool) -> None:
        with contextlib.ExitStack() as stack:
            file_systems = []
            if self.disk_image.exists():
                file_systems = disks.open_file_systems(stack, self.disk_image, pid)

            # When the processes end, the kernel unmounts their file systems, which syncs them.
            if file_systems and not keep_unsynced:
                disks.discard_unsynced(file_systems[0])
            os.kill(pid, signal.SIGKILL)

            def thaw_until_ended() -> bool:
                has_ended = self.find_pid() is None
                disks.thaw(file_systems)
                cgroups.thaw(cgroup_roots)
                return has_ended

            wait_until(thaw_until_ended, f"{self.name} is off", timeout=300, interval=0.05)

    def _record_cgroups(self) -> set[str]:
        """Returns the cgroups of all boots. The disk that names them is unreadable later."""
        record = self.folder / "cgroups"
        roots = set(record.read_text().split()) if record.exists() else set()

        folder = self.folder
        if self.find_pid():
            folder = self.path(folder)
            roots |= cgroups.roots_of_processes(self.path("/proc"))
        for parent in ("data", "lib"):
            # Unlike `Path.glob`, this tolerates a disk that has failed.
            nodes = glob.glob(f"{folder}/{parent}/*/nodes/*/agent.json")
            roots |= cgroups.roots_named_in(map(Path, nodes))

        if roots:
            write_atomically(record, "\n".join(roots))
        return roots


def write_atomically(path: Path, text: str) -> None:
    """Replaces a file that other processes may be reading."""
    staged = path.with_suffix(".next")
    staged.write_text(text)
    staged.rename(path)


def _start_time(pid: str) -> str | None:
    """Returns when a process started, or None if it has exited; see proc_pid_stat(5)."""
    try:
        state, *fields = Path("/proc", pid, "stat").read_text().rpartition(")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return None
    return None if state == "Z" else fields[18]


def _set_namespace(namespace: IO[str]) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) != 0:
        raise OSError(ctypes.get_errno(), f"cannot enter {namespace.name}")
