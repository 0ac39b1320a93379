"""Control characters in logs, objects and errors (CVE-2021-25743)."""

import os
import pty
import subprocess

from lab.cluster import Namespace
from lab.commands import Program
from lab.manifests import pod
from lab.waiting import scaled

CLEAR_SCREEN = "\x1b[2J"
ESCAPED = "^[[2J"


def output_on_terminal(command: Program) -> str:
    """Returns what a command prints to a terminal. The output must fit the terminal's buffer."""
    reader, writer = pty.openpty()
    try:
        command.popen(stdin=subprocess.DEVNULL, stdout=writer, stderr=writer).wait(scaled(30))
        os.write(writer, b"end\n")

        printed = b""
        while not printed.endswith(b"end\r\n"):
            printed += os.read(reader, 4096)
        return printed.decode()
    finally:
        os.close(reader)
        os.close(writer)


def test_terminal_escapes(namespace: Namespace) -> None:
    """Control characters never reach a terminal, but a pipe gets the data unchanged."""
    container = {"command": ["echo", CLEAR_SCREEN]}
    namespace.api.create(
        namespace.path("pods"), pod("echo", container=container, restartPolicy="Never")
    )
    namespace.wait_until_terminated("echo")

    orlop = namespace.orlop
    for command in [
        orlop.bind("logs", "echo"),
        orlop.bind("get", "pod", "echo", "-o", "jsonpath={.spec.containers[0].command[1]}"),
        orlop.bind("get", "--raw", namespace.path("pods/echo/log")),
    ]:
        printed = output_on_terminal(command)
        assert ESCAPED in printed
        assert CLEAR_SCREEN not in printed

        piped, _ = command.popen(stdout=subprocess.PIPE, text=True).communicate(timeout=scaled(30))
        assert CLEAR_SCREEN in piped

    error = output_on_terminal(orlop.bind("logs", "echo", "-c", CLEAR_SCREEN))
    assert "2J" in error
    assert CLEAR_SCREEN not in error
