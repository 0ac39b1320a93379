"""`orlop node exclude`, for a worker and then for a server."""

import subprocess

from lab.cluster import Cluster
from lab.commands import Program
from lab.hosts import Host, Labs
from lab.installation import install
from lab.manifests import SLEEP, pod
from lab.waiting import eventually, wait_until
from trials.security.intruders import current_ca, status_of_new_connection, voters, wireguard_peers
from trials.security.tenants import create_ci_login


def test_exclude_host(labs: Labs) -> None:
    """The command ends a host's access without its help, and lists the Secrets it could read.

    For a server, it also revokes logins. It can be repeated, even after it was killed.
    """
    *servers, worker = labs.lan(4).hosts
    cluster = install(servers, [worker])
    wait_until(lambda: len(voters(cluster)) == 3, "all servers vote")

    namespace = cluster.create_namespace("shop")
    create_ci_login(namespace, "deployer")
    for name in ("used", "other"):
        namespace.orlop("create", "secret", "generic", name)
    container = {"envFrom": [{"secretRef": {"name": "used"}}]}
    namespace.apply(
        pod("app", SLEEP, container, nodeName=worker.name, terminationGracePeriodSeconds=30)
    )

    check_exclusion_of_worker(cluster, worker)
    check_exclusion_of_server(cluster, servers[2], remaining=servers[0])


def kill_after_output(command: Program, text: str) -> None:
    """Kills a command as soon as it prints `text`. Polling for the output could be too late."""
    with command.popen(
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        assert process.stdout
        output = ""
        for line in process.stdout:
            output += line
            if text in line:
                process.kill()
    assert text in output


def check_exclusion_of_worker(cluster: Cluster, worker: Host) -> None:
    exclude = cluster.orlop.bind("node", "exclude", worker.name)
    ca = current_ca(cluster)

    assert "Secret shop/used" in exclude("--dry-run").output
    assert cluster.api.find(f"/api/v1/nodes/{worker.name}") is not None

    cluster.orlop("token", "create", "--quiet")
    kill_after_output(exclude, "revoked")
    for _ in range(2):
        output = exclude().output
        assert "Secret shop/used" in output
        assert "shop/other" not in output

    assert worker.name not in wireguard_peers(cluster)
    assert cluster.api.find("/api/v1/namespaces/shop/pods/app") is None
    assert " node " not in cluster.orlop("token", "list").output

    # A worker never had the key of the CA, so the CA and the logins stay.
    assert current_ca(cluster) == ca
    assert "deployer" in cluster.orlop("login", "list").output


def check_exclusion_of_server(cluster: Cluster, server: Host, remaining: Host) -> None:
    exclude = cluster.orlop.bind("node", "exclude", server.name)

    # The second command finds no such server, and must still replace the keys.
    kill_after_output(exclude, f"server {server.name} removed")
    output = exclude().output
    assert "Secret shop/other" in output
    assert "backups" in output

    # `cluster` still has the administrator's certificate from the leaked CA.
    for attempt in eventually(10):
        with attempt:
            assert status_of_new_connection(cluster, "/api/v1/nodes") in (0, 401, 403)

    members = remaining.orlop("member", "list").output
    assert remaining.name in members
    assert server.name not in members

    logins = remaining.orlop("login", "list").output
    assert "CREATED BY" in logins
    assert "deployer" not in logins
