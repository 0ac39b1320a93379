"""The hosts of e2e/lab, and the commands that run on its machines."""

import contextlib
import ctypes
import os
import shlex
import signal
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from history import now, wait_until

LAB = Path(__file__).resolve().parent.parent / "hosts"
CLONE_NEWNET = 0x40000000
DISK_SIZE = "4G"


@dataclass
class Result:
    """A command that has ended. `status` is None if it was killed because it took too long."""

    command: str
    folder: str
    status: object
    stdout: str
    stderr: str

    @property
    def output(self):
        """All that the user has seen."""
        return (self.stderr + self.stdout).strip()

    def __str__(self):
        ending = "does not end" if self.status is None else f"exits with {self.status}"
        return "\n".join([f"`{self.command}` {ending}", *self.output.splitlines()[-12:]])


class Process:
    """A command that is running on a machine."""

    def __init__(self, prefix, command, folder, stdin):
        self.command = command
        self.folder = folder
        self.started = now()
        self.stdout = tempfile.TemporaryFile("a+b")
        self.stderr = tempfile.TemporaryFile("a+b")

        with tempfile.TemporaryFile("w+") as source:
            source.write(stdin)
            source.seek(0)
            self.child = subprocess.Popen(
                [*prefix, "bash", "-o", "pipefail", "-c", command],
                stdin=source,
                stdout=self.stdout,
                stderr=self.stderr,
                start_new_session=True,
            )

    def is_running(self):
        """Returns whether the command has not ended yet."""
        return self.child.poll() is None

    def result(self):
        """Returns the output so far, and the exit status if there is one."""

        def text(file):
            return os.pread(file.fileno(), os.fstat(file.fileno()).st_size, 0).decode(
                errors="replace"
            )

        return Result(
            self.command, self.folder, self.child.poll(), text(self.stdout), text(self.stderr)
        )

    def interrupt(self):
        """Presses Ctrl-C. The signal spares nsenter, which passes on the exit status."""
        pid = self.child.pid
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                os.kill(int(child), signal.SIGINT)

    def wait(self, seconds):
        """Returns the result. Kills the command after `seconds`."""
        if wait_until(lambda: not self.is_running(), seconds, interval=0.02):
            return self.result()

        os.killpg(self.child.pid, signal.SIGKILL)
        self.child.wait()
        result = self.result()
        result.status = None
        return result


class Network:
    """A lab that is removed when this process exits. There can be one in a process."""

    def __init__(self, directory, sites):
        os.environ["LAB_DIR"] = str(directory)
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            del os.environ[name]
        sys.path.append(str(LAB.parent))
        from lab.hosts import Lab

        self.lab("up", "--owner", os.getpid(), "--disk", DISK_SIZE, "--clocks", *sites)
        self.machine = Lab(directory).machine
        self.read_addresses()

    def lab(self, *words):
        """Runs a command of the lab that must succeed, and returns its output."""
        done = subprocess.run(
            [sys.executable, LAB, *map(str, words)],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            cwd="/",
        )
        if done.returncode:
            raise RuntimeError(f"lab {shlex.join(map(str, words))}: {done.stderr}")
        return done.stdout

    def read_addresses(self):
        """Reads the address of each host on its own interface, its public address, and the name
        of its router.
        """
        rows = [row.split() for row in self.lab("hosts").splitlines()[1:]]
        self.private = {row[0]: row[2] for row in rows}
        self.public = {row[0]: row[3] for row in rows}
        self.router = {row[0]: row[5] for row in rows}

    def root(self, machine):
        """Returns the root directory of a machine, or None if it is off."""
        pid = self.machine(machine).find_pid()
        return Path(f"/proc/{pid}/root") if pid else None

    def start(self, machine, command, folder="/", stdin="", variables=()):
        """Starts a shell command as root of a machine. `variables` have the form NAME=VALUE."""
        enter = self.machine(machine).run
        defaults = [f"{name}={value}" for name, value in enter.env.items()]
        prefix = enter.argv(
            "env", "--unset=KUBECONFIG", f"--chdir={folder}", "TMPDIR=/run", *defaults, *variables
        )
        return Process(prefix, command, folder, stdin)

    def run(self, machine, command, seconds=60, **options):
        """Runs a shell command on a machine, and returns its result."""
        return self.start(machine, command, **options).wait(seconds)

    def must(self, machine, command, **options):
        """Runs a command that is not under test and must succeed, and returns its stdout."""
        result = self.run(machine, f"set -e; {command}", **options)
        if result.status != 0:
            raise RuntimeError(f"on {machine}: {result}")
        return result.stdout

    def write(self, machine, path, text, mode="644"):
        """Replaces a file on a machine."""
        self.must(machine, f"install -D -m {mode} /dev/stdin {path}", stdin=text)

    def enter(self, machine):
        """Moves the calling thread, and the threads that it starts later, to the network of a
        machine.
        """
        with open(f"/proc/{self.machine(machine).pid}/ns/net") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), f"cannot enter the network of {machine}")

    def forward_ssh(self, host):
        """Lets the NAT router of a host pass connections to port 22 on to it, until either gets
        another address.
        """
        self.must(
            self.router[host],
            "nft -f -",
            stdin=f"""
            add rule inet router prerouting iifname wan tcp dport 22 dnat ip to {self.private[host]}
            insert rule inet router forward ct status dnat accept
        """,
        )
