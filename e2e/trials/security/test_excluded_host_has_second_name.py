"""A host uses its join token again, for a second name under which it registers no Node."""

from pathlib import Path

import pytest

from lab.certificates import signing_request
from lab.hosts import Labs
from lab.installation import install
from lab.waiting import ticks, wait_until
from trials.security.intruders import gateway_secrets, publish_tls_key

SECOND_NAME = "second-name"
# What the guide advises an administrator to look at after an exclusion.
ADVISED_COMMANDS = ["get nodes", "status", "member list", "token list", "login list", "key list"]


@pytest.mark.xfail(
    raises=AssertionError,
    reason="a node certificate is valid without a Node, so nothing lists or revokes it",
)
def test_excluded_host_has_second_name(labs: Labs, work: Path) -> None:
    """After `orlop node exclude`, the second name gets no new TLS key, or a command shows it."""
    # Only the server and the excluded node take part.
    server, worker = labs.lan(2).hosts
    cluster = install([server])
    token = server.orlop("token", "create", "--quiet").stdout.strip()
    worker.start("agent", "--join", f"{server.address}:6443", "--token", token)
    wait_until(lambda: cluster.is_node_ready(worker.name), "the node is ready", 90)

    # The last part of a join token identifies the CA, and is not sent to the server.
    joiner = cluster.with_token(token.rpartition(".")[0])
    key = work / "second.key"
    request = {"name": SECOND_NAME, "csr": signing_request(key)}
    response = joiner.api.request("POST", "/orlop/v1/join/node", request)
    if response.status in (401, 403):
        # Refusing the second name is safe too.
        return

    certificate = work / "second.crt"
    certificate.write_text(response.json()["certificate"])
    intruder = cluster.with_certificate(certificate, key)

    shown = cluster.orlop("node", "exclude", worker.name).output
    for command in ADVISED_COMMANDS:
        shown += cluster.orlop(*command.split(), check=False).output
    new_key = publish_tls_key(cluster.create_namespace(), work)

    if SECOND_NAME not in shown:
        for _ in ticks(15, interval=1):
            assert new_key not in gateway_secrets(intruder)
