"""A gateway needs its host's disk neither for requests nor for changes of endpoints."""

import pytest

from lab import faults
from lab.hosts import Labs
from lab.waiting import assert_becomes
from trials.hosts.servers import SERVER_NEEDS, Servers
from trials.hosts.websites import GATEWAY_PORT, Website

pytestmark = pytest.mark.needs(*SERVER_NEEDS)

ACCESS_LOG = "/var/lib/orlop/access.log"


@pytest.mark.timed
def test_hung_disk_of_gateway(labs: Labs) -> None:
    """A rolling update loses no request at a gateway that cannot write its access log."""
    servers = Servers(labs, "--enable-agent", f"--gateway-access-log={ACCESS_LOG}")
    *sound, hung = servers.hosts
    website = Website(servers.via[sound[0]], "web", sound)

    def logged_requests() -> int:
        return int(hung.shell(f"wc -l <{ACCESS_LOG}").stdout)

    with faults.hung_disk(hung):
        with website.visitors([GATEWAY_PORT], rate=5) as visitors:
            website.start_rollout()
            website.wait_for_rollout()
        logged_during_hang = logged_requests()

    assert visitors.failures == {}
    assert_becomes(lambda: logged_requests() > logged_during_hang, True)
