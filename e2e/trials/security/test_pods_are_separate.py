"""Two pods on the same node."""

import os

import pytest

from lab.cluster import Namespace
from lab.manifests import SLEEP, pod

PODS = ["first", "second"]


@pytest.mark.gate
def test_pods_are_separate(namespace: Namespace) -> None:
    """They share no Linux namespace or file with each other or the host. Secrets are in memory."""
    namespace.orlop("create", "secret", "generic", "key", "--from-literal=value=private")
    container = {"volumeMounts": [{"name": "key", "mountPath": "/key"}]}
    volumes = [{"name": "key", "secret": {"secretName": "key"}}]
    for name in PODS:
        namespace.apply(pod(name, SLEEP, container, nodeName="node-1", volumes=volumes))
        namespace.wait_until_running(name)

    for kind in ("net", "ipc", "pid", "mnt"):
        link = f"/proc/self/ns/{kind}"
        in_pods = [namespace.exec(name, f"readlink {link}").stdout.strip() for name in PODS]
        assert len({os.readlink(link), *in_pods}) == 3

    namespace.exec("first", "touch /written /dev/shm/written")
    assert "written" not in namespace.exec("second", "ls / /dev/shm").stdout

    assert namespace.exec("first", "stat -f -c %T /key/value").output == "tmpfs"
