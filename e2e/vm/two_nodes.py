"""A cluster of `orlop up` in the guest. It has only two nodes, because each is emulated."""

import json

from lab import manifests
from lab.api import Object
from lab.commands import Program
from lab.guest import ORLOP, Guest


def start(guest: Guest) -> None:
    # The firewalls of ufw and Docker are not the subject of these tests.
    guest.run("nft", "flush", "ruleset")
    guest.systemd_run("--unit=orlop-up", ORLOP, "up", "--nodes=2", "--data-dir=/var/lib/orlop")
    guest.retry("journalctl -u orlop-up | grep -e 'ready after' -e 'Main process exited'", 600)
    wait_until_ready(guest, "node/node-1", "node/node-2")


def apply(guest: Guest, *objects: Object) -> None:
    guest.orlop("apply", "-f", "-", stdin=json.dumps(manifests.object_list(*objects)))


def wait_until_ready(guest: Guest, *names: str) -> None:
    guest.orlop("wait", "--for=condition=Ready", "--timeout=5m", *names)


def pod(name: str, node: str | None, claim: str | None = None, **spec: object) -> Object:
    """Returns a pod with the guest's busybox at /busybox, and a claim at /data."""
    data = {"persistentVolumeClaim": {"claimName": claim}} if claim else {"emptyDir": {}}
    container = {
        "image": "orlop.dev/pause:1",
        "command": ["/busybox", "sleep", "3600"],
        "volumeMounts": [
            {"name": "busybox", "mountPath": "/busybox"},
            {"name": "data", "mountPath": "/data"},
        ],
    }
    spec["volumes"] = [
        {"name": "busybox", "hostPath": {"path": "/usr/bin/busybox"}},
        {"name": "data", **data},
    ]
    if node:
        spec["nodeSelector"] = {"kubernetes.io/hostname": node}
    return manifests.pod(name, manifests.SLEEP, container, **spec)


def busybox(guest: Guest, pod_name: str) -> Program:
    """Returns the program that runs an applet in a pod."""
    return guest.orlop.bind("exec", pod_name, "--", "/busybox")
