"""The disk of a server hangs, as network storage does (etcd#15247, kubernetes#89488)."""

import pytest

from lab import faults
from lab.waiting import scaled, ticks
from trials.hosts.servers import SERVER_NEEDS, Servers
from trials.hosts.websites import Website

pytestmark = pytest.mark.needs(*SERVER_NEEDS)


def test_hung_disk(servers: Servers) -> None:
    """The two sound hosts complete a rolling update, although an agent watched the third host."""
    _, watched = servers.watcher_and_watched()
    sound = servers.lab.others(watched)
    website = Website(servers.via[sound[0]], "web", sound)

    with faults.hung_disk(watched):
        website.start_rollout()
        assert any(website.is_rolled_out() for _ in ticks(scaled(60))), website.describe()
