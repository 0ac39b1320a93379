"""After a break-in, an administrator deletes the Node and replaces the TLS keys."""

from pathlib import Path

import pytest

from lab.hosts import Labs
from lab.installation import install
from trials.security.intruders import as_root_on, gateway_secrets, publish_tls_key


@pytest.mark.gate
def test_deleted_node_reads_keys(labs: Labs, work: Path) -> None:
    """The certificate of the deleted node cannot read the new key of an Ingress."""
    # Only the server and the deleted node take part.
    server, worker = labs.lan(2).hosts
    cluster = install([server], [worker])
    intruder = as_root_on(cluster, worker)

    cluster.orlop("delete", "node", worker.name)
    key = publish_tls_key(cluster.create_namespace(), work)

    assert key not in gateway_secrets(intruder)
