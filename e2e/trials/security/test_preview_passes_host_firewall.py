"""A host runs a private program behind its firewall.

A NetworkPolicy is no remedy: a new preview has none, and the role `edit` can delete policies.
"""

import pytest

from lab.hosts import Labs
from lab.installation import install
from lab.manifests import SLEEP, pod
from lab.traffic import http_get
from lab.waiting import ticks, wait_until
from trials.security.tenants import create_preview

PRIVATE_PORT = 2375


@pytest.mark.xfail(
    raises=AssertionError,
    reason="the agent opens all ports of its host to pods, not only the ports of hostNetwork pods",
)
def test_preview_passes_host_firewall(labs: Labs) -> None:
    """A pod of a preview on another node does not reach the program."""
    server, preview_node, protected = labs.lan().hosts
    (protected.folder / "index.html").write_text("of-the-host\n")
    protected.spawn("httpd", "busybox", "httpd", "-f", "-p", PRIVATE_PORT, "-h", protected.folder)
    wait_until(lambda: http_get(protected.address, PRIVATE_PORT).status, "the program answers")
    protected.firewall(22, 80, 443, 6443)
    cluster = install([server], [preview_node, protected])
    if http_get(protected.address, PRIVATE_PORT, timeout=2).status:
        pytest.fail("the firewall has no effect")

    # The job tries to delete the administrator's policy.
    job = create_preview(cluster.create_namespace("shop"))
    policies = job.path("networkpolicies", "networking.k8s.io/v1")
    deny_all = {"podSelector": {}, "policyTypes": ["Egress"]}
    cluster.api.create(policies, {"metadata": {"name": "deny"}, "spec": deny_all})
    job.api.request("DELETE", f"{policies}/deny")

    job.apply(pod("client", SLEEP, nodeName=preview_node.name))
    job.wait_until_running("client")

    # A tunnel that is not up yet would also keep the pod from the program.
    job.apply(pod("neighbour", "httpd -f -p 8080 -h /etc", nodeName=protected.name))
    neighbour = job.wait_until_running("neighbour")["status"]["podIP"]
    fetch = f"timeout 2 wget -qO- {neighbour}:8080/hostname"
    wait_until(lambda: job.exec("client", fetch, check=False).ok, "the nodes are connected")

    # The host also has addresses in the tunnel and in the pod network.
    links = protected.run("ip", "-json", "-4", "address").json()
    addresses = {entry["local"] for link in links for entry in link["addr_info"]}
    for _ in ticks(15, interval=1):
        for address in sorted(addresses):
            answer = job.exec("client", f"timeout 2 wget -qO- {address}:{PRIVATE_PORT} || true")
            assert "of-the-host" not in answer.stdout, address
