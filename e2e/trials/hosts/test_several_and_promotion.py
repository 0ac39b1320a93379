"""Adding several hosts with one command, and promoting a node to a server (k3s#588)."""

import json

import pytest

from lab import manifests
from lab.hosts import Lab, Labs
from lab.installation import DEMO_CONTAINER
from trials.hosts.laptop import get, root_at, timeout_flag

pytestmark = pytest.mark.needs("sshd")


def test_several_and_promotion(labs: Labs) -> None:
    """The cluster gets ranges that no host uses. A promoted node keeps its labels and volumes."""
    lab = labs.internet("a=public b=public laptop=home")
    orlop = lab.laptop.orlop
    lab["b"].shell("ip link add ens10 up type bridge; ip route add 10.244.0.0/16 dev ens10")

    flags = ["--label=disk=ssd", "--service-cidr=10.50.0.0/16"]
    orlop("node", "add", root_at(lab["a"]), root_at(lab["b"]), *flags)
    assert states_and_roles(lab) == {"a": ("Ready", "control-plane"), "b": ("Ready", "<none>")}
    assert get(lab, "service/kubernetes")["spec"]["clusterIP"] == "10.50.0.1"

    claim = manifests.claim("data", annotations={"volume.kubernetes.io/selected-node": "b"})
    orlop("apply", "-f", "-", stdin=json.dumps(claim))
    orlop("wait", "pvc/data", "--for=jsonpath={.status.phase}=Bound", timeout_flag(60))

    lab.add_nodes("b", flags=["--server"])
    assert states_and_roles(lab)["b"] == ("Ready", "control-plane")
    labelled = get(lab, "nodes", "-l", "disk=ssd")["items"]
    assert [node["metadata"]["name"] for node in labelled] == ["a", "b"]

    # The pod becomes ready only if the node still has the volume.
    container = {**DEMO_CONTAINER, "volumeMounts": [{"name": "data", "mountPath": "/data"}]}
    volume = {"name": "data", "persistentVolumeClaim": {"claimName": "data"}}
    pod = manifests.pod("user", containers=[container], volumes=[volume])
    orlop("apply", "-f", "-", stdin=json.dumps(pod))
    orlop("wait", "pod/user", "--for=condition=Ready", timeout_flag(60))


def states_and_roles(lab: Lab) -> dict[str, tuple[str, str]]:
    rows = lab.laptop.orlop("get", "nodes", "--no-headers").stdout.splitlines()
    return {name: (state, role) for name, state, role, *_ in map(str.split, rows)}
