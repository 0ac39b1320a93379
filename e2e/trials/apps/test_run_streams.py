"""Dumps are piped through `run` and `exec` (docker/compose#177, docker-library/postgres#219)."""

import gzip
import os
import signal
from subprocess import PIPE

from lab import images
from lab.app import App
from lab.commands import Program
from lab.waiting import assert_becomes, scaled
from trials.apps.programs import IDLE_DATABASE


def pipe_through(command: Program, data: bytes = b"") -> tuple[int, bytes, bytes]:
    """Returns exit status, stdout and stderr. Unlike a plain call, this uses pipes and bytes."""
    process = command.popen(stdin=PIPE, stdout=PIPE, stderr=PIPE)
    try:
        stdout, stderr = process.communicate(data, scaled(60))
    finally:
        process.kill()
    return process.returncode, stdout, stderr


def test_run_streams(app: App) -> None:
    """The streams and the exit status of the process arrive unchanged, and stdout is not logged."""
    namespace = app.namespace
    app.write_compose(IDLE_DATABASE)
    app.deploy()
    image = app.pods("db")[0]["spec"]["containers"][0]["image"]

    # The process exits at once, and writes no final newline.
    script = r'printf "a\0\r\377"; printf secret; printf error >&2; exit 7'
    run_flags = ["--image", image, "--restart=Never", "-i", "--rm", "--quiet"]
    for command in [
        app.compose.bind("run", "--name", "kept", "db"),
        app.compose.bind("exec", "db"),
        namespace.orlop.bind("run", "plain", *run_flags, "--"),
    ]:
        assert pipe_through(command.bind("sh", "-c", script)) == (7, b"a\0\r\xffsecret", b"error")
    namespace.wait_until_terminated("kept")
    assert namespace.logs("kept") == "error"

    # The output is larger than the input, and both are larger than all buffers.
    data = b"".join(os.urandom(1024) * 2 for _ in range(12000))
    compressed = gzip.compress(data, 1)
    for command in app.compose.bind("run", "--rm"), app.compose.bind("exec"):
        status, stdout, stderr = pipe_through(command.bind("db", "gunzip"), compressed)
        assert status == 0, stderr
        assert images.digest(stdout) == images.digest(data), f"{len(stdout)} of {len(data)} bytes"

    # Nobody reads the output of a detached container, so it is logged.
    detached = app.compose("run", "-d", "db", "echo", "detached").stdout.strip()
    namespace.wait_until_terminated(detached)
    assert namespace.logs(detached) == "detached"

    # Ctrl-C removes the pod.
    script = "echo started; sleep 600"
    with app.compose.start("run", "--name", "interrupted", "db", "sh", "-c", script) as process:
        process.wait_for_output("started\n")
        process.send_signal(signal.SIGINT)
        assert process.wait(timeout=20, check=False).status == 130
    assert_becomes(lambda: namespace.api.find(namespace.path("pods/interrupted")), None, 20)
