"""NetworkAttachmentDefinitions, and workloads that are attached to them."""

import json
from typing import Any

from lab import manifests
from lab.api import Object
from lab.hosts import Host
from trials.lan.interfaces import WEB
from trials.lan.segments import Segment

CNI_API = "k8s.cni.cncf.io/v1"
DHCP: Object = {"type": "dhcp"}
STATIC: Object = {"type": "static"}

# The text of a pod's annotation, or the only element of its list. None: no annotation.
Networks = str | Object | None


def fixed_address(address: str) -> Object:
    """Returns the `ipam` of a definition that has one address."""
    return {**STATIC, "addresses": [{"address": f"{address}/24"}]}


def macvlan(segment: Segment, ipam: Object = DHCP, **fields: Any) -> Object:
    """Returns the CNI configuration for a segment."""
    config = {"cniVersion": "0.3.1", "type": "macvlan", "master": segment.parent, "mode": "bridge"}
    return {**config, "ipam": ipam, **fields}


def definition(name: str, config: str | Object) -> Object:
    text = config if isinstance(config, str) else json.dumps(config)
    return manifests.manifest(CNI_API, "NetworkAttachmentDefinition", name, {"config": text})


def only_on(host: Host) -> Object:
    """Returns a node selector."""
    return {"kubernetes.io/hostname": host.name}


def annotations(networks: Networks) -> Object:
    if networks is None:
        return {}
    text = networks if isinstance(networks, str) else json.dumps([networks])
    return {"k8s.v1.cni.cncf.io/networks": text}


def pod(
    name: str, host: Host | None, networks: Networks = "home", script: str = WEB, **spec: Any
) -> Object:
    manifest = manifests.pod(name, script, nodeSelector=only_on(host) if host else {}, **spec)
    manifest["metadata"]["annotations"] = annotations(networks)
    return manifest


def deployment(name: str, selector: Object, networks: Networks = "home", **spec: Any) -> Object:
    """Returns a Deployment with the default strategy. `spec` has fields of its pod."""
    manifest = manifests.deployment(name, manifests.pod_spec(WEB, nodeSelector=selector, **spec))
    manifest["spec"]["template"]["metadata"]["annotations"] = annotations(networks)
    return manifest
