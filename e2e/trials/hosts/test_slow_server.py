"""The only server runs for a small share of the time, as on an overloaded host (ADR 094)."""

import os
import signal
import time

import pytest

from lab import faults
from lab.hosts import Labs
from lab.installation import install
from lab.waiting import scaled


@pytest.mark.timed
def test_slow_server_keeps_its_agent(labs: Labs) -> None:
    """A starting agent registers, although a new connection takes over five seconds."""
    server, agent = labs.internet("a=public b=public", ssh=False).hosts
    install([server], [agent])
    (pid,) = faults.pids(server, "server")
    agent.stop("agent")

    def connections() -> int:
        return server.log("server").count("node agent connected")

    def has_registered() -> bool:
        return connections() > before and "is available again" in agent.log("agent")

    before = connections()
    deadline = time.monotonic() + scaled(120)
    try:
        os.kill(pid, signal.SIGSTOP)
        agent.start("agent")
        while not has_registered():
            assert time.monotonic() < deadline, "the agent does not register"
            time.sleep(2.5)
            os.kill(pid, signal.SIGCONT)
            time.sleep(0.05)
            os.kill(pid, signal.SIGSTOP)
    finally:
        os.kill(pid, signal.SIGCONT)
