"""The guide says that "the loss of the replica interrupts nothing"."""

import time

import pytest

from lab import faults, manifests
from lab.traffic import Response, http_get
from lab.waiting import wait_until
from trials.apps.load import Load
from trials.hosts.servers import SERVER_NEEDS, Servers
from trials.hosts.websites import CONTAINER, PATIENCE, web_server_image
from trials.replicas.claims import AUTOMATIC_FAILOVER
from trials.replicas.workloads import cordon, start_workload, uncordon

pytestmark = pytest.mark.needs(*SERVER_NEEDS)

NODE_PORT = 30080


def test_hung_disk_of_replica(servers: Servers) -> None:
    """An application with automatic failover keeps answering while its replica's disk hangs.

    The replica is on the server that the agent of the primary watches.
    """
    primary, replica = servers.watcher_and_watched()
    (bystander,) = servers.lab.others(primary, replica)
    namespace = servers.via[bystander]
    for host in servers.hosts:
        host.load_image(web_server_image())

    cordon(namespace.cluster, bystander.name)
    script = "while sleep 1; do date >>/data/log; done & exec web_server"
    workload = start_workload(
        namespace, primary.name, annotations=AUTOMATIC_FAILOVER, script=script, container=CONTAINER
    )
    workload.claim.wait_until_protected(standby=True, replica=replica.name)
    uncordon(namespace.cluster, bystander.name)

    def visit() -> Response:
        return http_get(primary.public_address, NODE_PORT, timeout=PATIENCE)

    ports = [{"port": 8080, "nodePort": NODE_PORT}]
    namespace.apply(manifests.service(workload.name, type="NodePort", ports=ports))
    wait_until(lambda: visit().status == 200, "the application answers")

    with faults.hung_disk(replica), Load(lambda _: visit(), rate=2) as visitors:
        time.sleep(60)
    assert visitors.failures == {}, workload.claim.describe()
