"""The lab of a run, and the shell commands that run on its machines."""

import contextlib
import os
import signal
from dataclasses import dataclass
from pathlib import Path

from history import now
from lab import needs
from lab.commands import CommandTimeout, Process, Result
from lab.hosts import Lab

DISK_MIB = 4096


@dataclass(frozen=True)
class Outcome(Result):
    """The result of a `ShellCommand`. A timeout raises no error, because the checkers judge it."""

    folder: str
    timed_out: bool

    def __str__(self):
        ending = "does not end" if self.timed_out else f"exits with {self.status}"
        lines = (self.stderr + self.stdout).strip().splitlines()
        return "\n".join([f"`{self.command}` {ending}", *lines[-12:]])


class ShellCommand(Process):
    """A command that root has typed on a machine. `variables` have the form NAME=VALUE."""

    def __init__(self, machine, command, folder="/", stdin="", variables=()):
        self.folder = folder
        self.started = now()
        env = machine.run.bind("env", f"--chdir={folder}", "TMPDIR=/run", *variables)
        super().__init__(env.bind("bash", "-o", "pipefail", "-c", command), stdin)
        # Reports show only what was typed.
        self.command = command

    def interrupt(self):
        """Presses Ctrl-C. The signal spares nsenter, which passes on the exit status."""
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for child in Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split():
                os.kill(int(child), signal.SIGINT)

    def finish(self, seconds) -> Outcome:
        """Waits for the end. Kills the command after `seconds`."""
        try:
            result = self.wait(seconds, check=False)
        except CommandTimeout as timeout:
            return Outcome(**vars(timeout.result), folder=self.folder, timed_out=True)
        return Outcome(**vars(result), folder=self.folder, timed_out=False)


class Network:
    """A lab that is removed at the latest when this process exits. A process can have only one.

    The calling thread, and the threads that it starts later, move to the host `visitor`.
    """

    def __init__(self, directory: Path, sites: list[str]):
        # The machines inherit the directory and the environment of this process.
        os.chdir("/")
        os.environ["PATH"] = needs.search_path()
        for name in list(os.environ):
            if name == "KUBECONFIG" or name.lower().endswith("_proxy"):
                del os.environ[name]

        lab = self.lab = Lab.define(directory, " ".join(sites))
        lab.boot(
            disk_mib=DISK_MIB, clocks=True, on_internet=lambda: lab.remove_after_exit(os.getpid())
        )
        self._visit = contextlib.ExitStack()
        self._visit.enter_context(lab["visitor"].network())

    def close(self):
        """Removes the lab. The thread that created the network must call this."""
        self._visit.close()
        self.lab.remove()

    @property
    def public(self):
        """The public IPv4 address of each host."""
        return {host.name: host.public_address for host in self.lab.hosts}

    def root(self, machine):
        """Returns the root directory of a machine, or None if it is off."""
        pid = self.lab.machine(machine).find_pid()
        return Path(f"/proc/{pid}/root") if pid else None

    def run(self, machine, command, seconds=60, **options) -> Outcome:
        """Runs a shell command on a machine, and returns its result."""
        return ShellCommand(self.lab.machine(machine), command, **options).finish(seconds)

    def must(self, machine, command, **options):
        """Runs a command that is not under test and must succeed, and returns its stdout."""
        result = self.run(machine, f"set -e; {command}", **options)
        if not result.ok:
            raise RuntimeError(f"on {machine}: {result}")
        return result.stdout

    def write(self, machine, path, text, mode="644"):
        """Replaces a file on a machine."""
        self.must(machine, f"install -D -m {mode} /dev/stdin {path}", stdin=text)
