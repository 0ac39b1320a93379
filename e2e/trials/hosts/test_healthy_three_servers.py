"""A fresh installation raises no false alarm."""

import pytest

from lab.hosts import Labs
from lab.waiting import eventually
from trials.hosts.laptop import start_deployment, status

pytestmark = pytest.mark.needs("sshd")


def test_healthy_three_servers(labs: Labs) -> None:
    """`orlop status` calls three sound servers with a running Deployment healthy."""
    lab = labs.internet("a=public b=public c=public laptop=home", with_orlop=True)
    lab.add_nodes("a", "b", "c", flags=["--server"])
    start_deployment(lab, replicas=1)

    for attempt in eventually(30, interval=3):
        with attempt:
            report = status(lab)
            assert report.splitlines()[-1].split() == ["Health", "healthy"], report
