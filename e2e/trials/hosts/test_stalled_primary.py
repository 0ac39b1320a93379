"""A failover loses writes, so it must not happen while the host of the volume is sound."""

import time

import pytest

from lab import faults, manifests
from lab.traffic import Response, http_get
from lab.waiting import wait_until
from trials.apps.load import Load
from trials.hosts.servers import SERVER_NEEDS, Servers
from trials.hosts.websites import CONTAINER, PATIENCE, web_server_image
from trials.replicas.claims import AUTOMATIC_FAILOVER
from trials.replicas.workloads import start_workload

pytestmark = pytest.mark.needs(*SERVER_NEEDS)

NODE_PORT = 30080


def test_stalled_primary(servers: Servers) -> None:
    """A volume is neither fenced nor failed over when the agent of its node stalls."""
    primary = servers.hosts[-1]
    namespace = servers.namespace
    for host in servers.hosts:
        host.load_image(web_server_image())

    script = "while sleep 1; do date >>/data/log; done & exec web_server"
    workload = start_workload(
        namespace, primary.name, annotations=AUTOMATIC_FAILOVER, script=script, container=CONTAINER
    )
    roles = workload.claim.wait_until_protected(standby=True)

    def visit() -> Response:
        return http_get(primary.public_address, NODE_PORT, timeout=PATIENCE)

    ports = [{"port": 8080, "nodePort": NODE_PORT}]
    namespace.apply(manifests.service(workload.name, type="NodePort", ports=ports))
    wait_until(lambda: visit().status == 200, "the application answers")

    for seconds in (3, 15, 60):
        with Load(lambda _: visit(), rate=2) as visitors:
            with faults.stalled(primary, "agent"):
                time.sleep(seconds)
            assert workload.claim.wait_until_protected(standby=True) == roles

        assert visitors.failures == {}, f"{seconds} s: {workload.claim.describe()}"
