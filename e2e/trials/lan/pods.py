"""Starting and inspecting pods that have an interface on the LAN."""

import json
import re

from lab.api import Object
from lab.cluster import Namespace
from lab.hosts import Host
from lab.waiting import eventually, wait_until
from trials.lan.interfaces import RETRY_SECONDS, Interface, assert_host_reaches, parse_interfaces
from trials.lan.objects import CNI_API, definition

NETWORK_STATUS = "k8s.v1.cni.cncf.io/network-status"
HOST_SERVER_PORT = 8099


class LanPods:
    """The pods and the network definitions of a namespace."""

    def __init__(self, namespace: Namespace) -> None:
        self.namespace = namespace
        self.api = namespace.api
        self.definitions = namespace.path("network-attachment-definitions", CNI_API)

    def define(self, config: str | Object, name: str = "home") -> None:
        self.api.create(self.definitions, definition(name, config))

    def create(self, manifest: Object) -> Object:
        """Creates a pod, a workload or a Service."""
        resource = f"{manifest['kind'].lower()}s"
        return self.api.create(self.namespace.path(resource, manifest["apiVersion"]), manifest)

    def delete(self, name: str) -> None:
        """Deletes a pod, and waits until it is gone or replaced."""
        path = self.namespace.path(f"pods/{name}")
        uid = self.api.delete(path)["metadata"]["uid"]

        def is_gone() -> bool:
            pod = self.api.find(path)
            return pod is None or pod["metadata"]["uid"] != uid

        wait_until(is_gone, f"{name} is gone", 40, details=lambda: self.namespace.describe(name))

    # === Pods that run ===

    def running(self, app: str, host: Host | None = None) -> list[str]:
        """Returns the running pods with the label app=APP, on one host or on all hosts."""
        pods = [
            pod
            for pod in self.namespace.pods(f"app={app}")
            if pod["status"].get("phase") == "Running"
        ]
        if host:
            pods = [pod for pod in pods if pod["spec"]["nodeName"] == host.name]
        return [pod["metadata"]["name"] for pod in pods]

    def wait_for_pod(self, app: str, host: Host | None = None) -> str:
        """Waits for a pod of `running`, and returns its name."""
        names = wait_until(
            lambda: self.running(app, host),
            f"a pod of {app} runs on {host or 'any node'}",
            RETRY_SECONDS,
            details=lambda: self.namespace.describe(f"--selector=app={app}"),
        )
        return names[0]

    def wait_for_interface(self, app: str) -> Interface:
        return self.interface(self.wait_for_pod(app))

    def interface(self, name: str) -> Interface:
        """Returns the only LAN interface of a running pod."""
        listing = self.shell(name, "ip addr")
        interfaces = parse_interfaces(listing)
        assert len(interfaces) == 1, listing
        return interfaces[0]

    def shell(self, name: str, script: str) -> str:
        """Repeats a script in a pod until it succeeds, and returns its output."""
        for attempt in eventually(30, interval=1):
            with attempt:
                result = self.namespace.exec(name, script, check=False)
                assert result.ok
        return result.stdout.strip()

    def fetch(self, name: str, address: str, port: int = 8080) -> str:
        """Returns the page that a pod gets from an address."""
        return self.shell(name, f"timeout 3 wget -qO- http://{address}:{port}/")

    def assert_reported(self, name: str, link: Interface) -> None:
        """Asserts that the annotation of a pod lists its interface, as Multus does."""
        expected = {
            "name": f"{self.namespace.name}/home",
            "interface": link.name,
            "mac": link.mac,
            "ips": [link.address],
        }
        for attempt in eventually(30):
            with attempt:
                annotations = self.namespace.pod(name)["metadata"]["annotations"]
                assert NETWORK_STATUS in annotations
                reported = [
                    {key: entry.get(key) for key in expected}
                    for entry in json.loads(annotations[NETWORK_STATUS])
                    if not entry.get("default")
                ]
                assert expected in reported

    def assert_connected(self, host: Host, name: str, address: str) -> None:
        """Asserts that a host and a pod reach each other at their addresses on the LAN."""
        assert_host_reaches(host, name, address)

        if not host.is_active("httpd"):
            host.shell("mkdir -p /run/www; hostname >/run/www/index.html")
            host.spawn("httpd", "busybox", "httpd", "-f", "-p", HOST_SERVER_PORT, "-h", "/run/www")
        assert self.fetch(name, host.address, HOST_SERVER_PORT) == host.name

    # === Pods that must not start ===

    def has_started(self, name: str) -> bool:
        containers = self.namespace.pod(name)["status"].get("containerStatuses", [])
        return any({"running", "terminated"} & set(container["state"]) for container in containers)

    def warnings(self, name: str) -> str:
        path = self.namespace.path(f"events?fieldSelector=involvedObject.name={name}")
        events = self.api.items(path)
        return "\n".join(event["message"] for event in events if event["type"] == "Warning")

    def assert_waits(self, name: str, pattern: str) -> None:
        """Asserts that a pod gets a warning that matches the pattern, and has not started."""
        for attempt in eventually():
            with attempt:
                assert re.search(pattern, self.warnings(name))
            assert not self.has_started(name)

    def assert_refused(self, pod: Object, pattern: str) -> None:
        """Asserts that a pod is refused, or waits, with a message that matches the pattern."""
        response = self.api.request("POST", self.namespace.path("pods"), pod)
        if response.status == 201:
            self.assert_waits(pod["metadata"]["name"], pattern)
        else:
            assert response.status in (400, 403, 422)
            assert re.search(pattern, response.json()["message"])

    def assert_explained(self, name: str, *patterns: str) -> None:
        """Asserts that `orlop why` reports a problem of a pod that matches all patterns."""
        for attempt in eventually(45, interval=3):
            with attempt:
                explanation = self.namespace.orlop("why", f"pod/{name}", check=False).output
                for pattern in patterns:
                    assert re.search(pattern, explanation)
        assert not explanation.startswith("Healthy")
