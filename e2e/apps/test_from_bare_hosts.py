"""The commands of the README, on three hosts that have only an SSH server."""

import os
import time

import pytest

from apps.laptop import GUESTBOOK_HOST, Laptop
from lab.hosts import Labs

# Seconds. The target is 60, which two cores meet too narrowly for a test.
LIMIT = 75


@pytest.mark.timed
@pytest.mark.needs("clients/prepare-apps", "pebble", "setpriv", "sshd")
def test_from_bare_hosts(labs: Labs) -> None:
    """The guest book answers over HTTPS in time, not counting the upload of its base image."""
    laptop = Laptop(labs, ssh=True)
    os.sync()

    began = time.monotonic()
    for server in laptop.servers:
        laptop.orlop("node", "add", f"root@{server.public_address}", "--server")
    laptop.start_issuer()
    installation_seconds = time.monotonic() - began

    laptop.load_base_image()

    began = time.monotonic()
    deploy = laptop.orlop_in("guestbook").bind("deploy")
    deploy("--host", f"proxy={GUESTBOOK_HOST}", "--wait=ready", timeout=1200)
    assert laptop.visit_guestbook().status == 200
    deployment_seconds = time.monotonic() - began

    print(f"installation: {installation_seconds:.1f} s, deployment: {deployment_seconds:.1f} s")
    assert installation_seconds + deployment_seconds <= LIMIT
