"""Running programs. A command that fails raises an error with its output, unless `check=False`.

`run`, `cluster.orlop`, `app.orlop` and `namespace.kubectl` are all a `Program`, so they take the
same options:

    result = app.orlop("deploy", check=False)
    assert result.status == 1
    assert "no such image" in result.output
"""

import dataclasses
import json
import logging
import os
import shlex
import signal
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Any, Self

from lab.waiting import scaled, wait_until

Argument = str | int | Path

DEFAULT_TIMEOUT = 300
# Maximum number of characters that the log shows of a command, and of its output.
LOGGED_CHARACTERS = 400

log = logging.getLogger(__name__)

__tracebackhide__ = True


@dataclasses.dataclass(frozen=True, repr=False)
class Result:
    """A command that has ended. A negative `status` is the number of the signal that ended it."""

    command: str
    status: int
    stdout: str
    stderr: str

    @property
    def ok(self) -> bool:
        return self.status == 0

    @property
    def output(self) -> str:
        """Standard output followed by standard error, without surrounding white space."""
        return (self.stdout + self.stderr).strip()

    def json(self) -> Any:
        """Decodes the standard output."""
        return json.loads(self.stdout)

    def __repr__(self) -> str:
        return f"`{self.command}` exited with {self.status}:\n{self.output[-4000:]}"


class CommandError(Exception):
    """A command that had to succeed has failed."""

    def __init__(self, result: Result) -> None:
        super().__init__(repr(result))
        self.result = result


class CommandTimeout(CommandError):
    """A command did not end in time, and was killed."""


class Process:
    """A command in the background. As a context manager, it is killed at the end of the block."""

    def __init__(self, program: "Program", stdin: str | bytes | None) -> None:
        self.command = shlex.join(program.argv())

        # Unlike a pipe, a file never blocks the writer, and no daemon can delay its end.
        self._stdout = _anonymous_file()
        self._stderr = _anonymous_file()
        with _anonymous_file() as source:
            source.write(stdin.encode() if isinstance(stdin, str) else stdin or b"")
            source.seek(0)
            self.popen = program.popen(
                stdin=subprocess.DEVNULL if stdin is None else source,
                stdout=self._stdout,
                stderr=self._stderr,
                start_new_session=True,
            )

    @property
    def pid(self) -> int:
        return self.popen.pid

    @property
    def is_running(self) -> bool:
        return self.popen.poll() is None

    @property
    def output(self) -> str:
        """What the command has printed so far: standard output, followed by standard error."""
        return _read(self._stdout) + _read(self._stderr)

    def wait_for_output(self, text: str, timeout: float = 120) -> None:
        """Waits until the command has printed `text`. Raises `CommandError` if it ends first."""
        wait_until(
            lambda: not self.is_running or text in self.output,
            f"`{self.command}` prints {text!r}",
            timeout,
            interval=0.1,
            details=lambda: self.output[-4000:],
        )
        if text not in self.output:
            raise CommandError(self._result())

    def wait(self, timeout: float = DEFAULT_TIMEOUT, check: bool = True) -> Result:
        """Waits for the end. A timeout raises `CommandTimeout`, also with `check=False`."""
        try:
            self.popen.wait(scaled(timeout))
        except subprocess.TimeoutExpired:
            self.kill()
            raise CommandTimeout(self._result()) from None

        result = self._result()
        command = self.command[-LOGGED_CHARACTERS:]
        log.info("%s -> %d %r", command, result.status, result.output[-LOGGED_CHARACTERS:])
        if check and not result.ok:
            raise CommandError(result)
        return result

    def send_signal(self, number: signal.Signals) -> None:
        """Sends a signal to the command, but not to its children."""
        self.popen.send_signal(number)

    def kill(self) -> None:
        """Kills the command with its process group, unless it has ended."""
        if self.is_running:
            os.killpg(self.pid, signal.SIGKILL)
            self.popen.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def _result(self) -> Result:
        return Result(self.command, self.popen.wait(), _read(self._stdout), _read(self._stderr))


@dataclasses.dataclass(frozen=True)
class Program:
    """The first words of a command, with additional variables and a working directory."""

    prefix: tuple[Argument, ...] = ()
    env: Mapping[str, Argument] = dataclasses.field(default_factory=dict)
    cwd: Path | None = None

    def bind(
        self,
        *arguments: Argument,
        env: Mapping[str, Argument] | None = None,
        cwd: Path | None = None,
    ) -> "Program":
        """Returns this program with more arguments, more variables, or another directory."""
        return Program((*self.prefix, *arguments), {**self.env, **(env or {})}, cwd or self.cwd)

    def __call__(
        self,
        *arguments: Argument,
        check: bool = True,
        timeout: float = DEFAULT_TIMEOUT,
        stdin: str | bytes | None = None,
        env: Mapping[str, Argument] | None = None,
        cwd: Path | None = None,
    ) -> Result:
        """Runs the program to its end."""
        with self.start(*arguments, stdin=stdin, env=env, cwd=cwd) as process:
            return process.wait(timeout, check)

    def start(
        self,
        *arguments: Argument,
        stdin: str | bytes | None = None,
        env: Mapping[str, Argument] | None = None,
        cwd: Path | None = None,
    ) -> Process:
        """Starts the program in the background."""
        return Process(self.bind(*arguments, env=env, cwd=cwd), stdin)

    def popen(self, *arguments: Argument, **options: Any) -> subprocess.Popen[Any]:
        """Starts the program with options of `subprocess.Popen`, for pipes and terminals."""
        variables = {name: str(value) for name, value in self.env.items()}
        environment = {**os.environ, **variables}
        return subprocess.Popen(self.argv(*arguments), env=environment, cwd=self.cwd, **options)

    def argv(self, *arguments: Argument) -> list[str]:
        """Returns the words of the command."""
        return [str(word) for word in (*self.prefix, *arguments)]


def _anonymous_file() -> IO[bytes]:
    return tempfile.TemporaryFile("a+b")


def _read(file: IO[bytes]) -> str:
    size = os.fstat(file.fileno()).st_size
    return os.pread(file.fileno(), size, 0).decode(errors="replace")


# Runs a program: run("ip", "link").
run = Program()
# Runs a script, which ends at its first failing command: shell("ip link | grep eth0").
shell = Program(("sh", "-ec"))
