"""A host of the test cluster that is no longer trusted, and checks of the access it has left."""

import os
import ssl
from collections.abc import Mapping
from pathlib import Path

from lab.api import Api, Object
from lab.certificates import self_signed
from lab.cluster import Cluster, Namespace
from lab.commands import Result
from lab.hosts import Host
from lab.manifests import SLEEP, ingress, manifest, pod_spec
from lab.waiting import wait_until
from trials.security.tenants import can_read, secret_values

GATEWAY_SECRETS = "type%3Dorlop.dev/gateway"

# Stands for ssh, and for a host whose /var/lib is $FAKE_HOST/lib and which uninstalls nothing.
FAKE_SSH = """#!/bin/sh
[ "$1" = -G ] && exec echo hostname 192.0.2.99
exec unshare --mount sh -ec '
    mount -t overlay none -o "lowerdir=/etc,upperdir=$FAKE_HOST/etc,workdir=$FAKE_HOST/work" /etc
    mount --bind "$FAKE_HOST/lib" /var/lib
    mount -t tmpfs none /usr/local/bin
    for name in systemctl orlop; do ln -s /bin/true /usr/local/bin/$name; done
    exec sh'
"""


def as_root_on(cluster: Cluster, host: Host) -> Cluster:
    """Returns the cluster as root on a host sees it, with the certificate of the host's agent."""
    folder = host.path(host.agent_dir / "nodes" / host.name)
    return cluster.with_certificate(folder / "agent.crt", folder / "agent.key")


def mirror_pod(cluster: Cluster, node: str, name: str, **metadata: object) -> Object:
    """Returns a mirror pod, which is the only kind of pod that a node may create."""
    uid = cluster.api.get(f"/api/v1/nodes/{node}")["metadata"]["uid"]
    owner = {"apiVersion": "v1", "kind": "Node", "name": node, "uid": uid, "controller": True}
    metadata |= {"annotations": {"kubernetes.io/config.mirror": "x"}, "ownerReferences": [owner]}
    return manifest("v1", "Pod", name, pod_spec(SLEEP, nodeName=node), **metadata)


def remove_lying_node(cluster: Cluster, node: str, work: Path, files: Mapping[str, str]) -> Result:
    """Runs `orlop node remove` for a host that pretends to have only `files` in /var/lib."""
    fake_host = work / "fake-host"
    for name in ("bin", "etc", "work"):
        (fake_host / name).mkdir(parents=True)
    for name, text in files.items():
        path = fake_host / "lib" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    # With another machine ID, the command would refuse the host before it reads the files.
    machine_id = cluster.api.get(f"/api/v1/nodes/{node}")["status"]["nodeInfo"]["machineID"]
    (fake_host / "etc/machine-id").write_text(f"{machine_id}\n")

    ssh = fake_host / "bin/ssh"
    ssh.write_text(FAKE_SSH)
    ssh.chmod(0o755)

    env = {"FAKE_HOST": str(fake_host), "PATH": f"{ssh.parent}:{os.environ['PATH']}"}
    return cluster.orlop("node", "remove", node, "--ssh", "root@192.0.2.99", env=env, check=False)


def current_ca(cluster: Cluster) -> str:
    """Returns the certificates of the cluster's authorities, in PEM."""
    return cluster.orlop("get", "--raw", "/orlop/v1/ca").stdout


def wireguard_peers(cluster: Cluster) -> list[str]:
    """Returns the names of the hosts whose WireGuard keys all hosts are told to accept."""
    return [host["name"] for host in cluster.api.get("/orlop/v1/network")["hosts"]]


def voters(cluster: Cluster) -> dict[str, Object]:
    """Returns the servers that vote in Raft, by name."""
    members = cluster.api.request("GET", "/orlop/v1/members").json()
    return {member["name"]: member for member in members if member["role"] == "voter"}


def status_of_new_connection(user: Cluster, path: str) -> int:
    """Returns the status of a request, or 0 if the server refuses the TLS connection."""
    api = Api(user.config)
    # After a rotation of the CA, the server must be the side that refuses.
    api.tls.verify_mode = ssl.CERT_NONE
    try:
        return api.request("GET", path).status
    except OSError:
        return 0


def publish_tls_key(namespace: Namespace, work: Path) -> str:
    """Gives the gateway an Ingress with a new private key, and returns one line of that key."""
    certificate, key = self_signed(work, "shop.example")
    namespace.orlop("create", "secret", "tls", "shop", "--cert", certificate, "--key", key)
    tls = [{"hosts": ["shop.example"], "secretName": "shop"}]
    namespace.apply(ingress("shop", "shop.example", "shop", tls=tls))

    line = key.read_text().splitlines()[2]
    wait_until(lambda: line in gateway_secrets(namespace.cluster), "the gateway has the key")
    return line


def gateway_secrets(user: Cluster) -> str:
    """Returns the gateway's configuration with its TLS keys. Empty if the user is refused."""
    system = user.namespace("kube-system")
    if not can_read(system, f"secrets?fieldSelector={GATEWAY_SECRETS}"):
        return ""
    return secret_values(system, GATEWAY_SECRETS)
