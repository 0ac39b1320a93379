"""Steps that many tests take from the laptop, on hosts that get Orlop through `orlop node add`.

Each test boots only the hosts that its story needs, because an installation over SSH is slow.
`with_orlop=True` saves the upload of the binary. The host then has a link to the binary under test,
so tests that upgrade or uninstall a host must not use it.
"""

from pathlib import Path
from typing import Any

from lab.api import Object
from lab.hosts import INSTALLED_ORLOP, Host, Lab
from lab.installation import start_demo_pod
from lab.waiting import scaled, wait_until

# The TCP ports that the documentation tells users to open.
DOCUMENTED_PORTS = (22, 80, 443, 6443, "30000-32767")
# A VPN's default route in a table before `main`. The real interface stands in for the VPN's
# interface, so everything outside the cluster stays reachable.
START_VPN = "ip route add $(ip route show default) table 52; ip rule add pref 5270 lookup 52"
# A stand-in for a DNS server that listens on all addresses.
OCCUPY_PORT_53 = ("busybox", "httpd", "-f", "-p", "0.0.0.0:53", "-h", "/var/log")


def root_at(host: Host) -> str:
    """Returns the SSH destination of a host."""
    return f"root@{host.public_address}"


def timeout_flag(seconds: int) -> str:
    return f"--timeout={scaled(seconds):g}s"


def get(lab: Lab, *arguments: str) -> Object:
    return lab.laptop.orlop("get", *arguments, "-o", "json").json()


def status(lab: Lab) -> str:
    """Returns the output of `orlop status`, whether or not the cluster is healthy."""
    return lab.laptop.orlop("status", check=False).output


def why(lab: Lab, *arguments: str) -> str:
    return lab.laptop.orlop("why", *arguments, check=False).output


def is_server_ready(host: Host) -> bool:
    return host.orlop("get", "--raw", "/readyz", "--request-timeout=5s", check=False).ok


def has_binary(host: Host, binary: Path) -> bool:
    """Returns whether this binary is the installed Orlop of a host."""
    return host.path(INSTALLED_ORLOP).read_bytes() == binary.read_bytes()


def existing_files(host: Host, patterns: str) -> list[str]:
    """Returns the paths that match shell patterns, which are separated by spaces."""
    return host.shell(
        f'for path in {patterns}; do [ ! -e "$path" ] || echo "$path"; done'
    ).stdout.split()


def start_pod(lab: Lab, name: str, node: str, namespace: str = "default", **spec: Any) -> str:
    """Starts a web server on a node, and returns its URL."""
    return f"http://{start_demo_pod(lab.laptop.orlop, name, node, namespace, **spec)}:8080/"


def start_deployment(lab: Lab, replicas: int) -> None:
    orlop = lab.laptop.orlop
    orlop("create", "deployment", "web", "--image=orlop.dev/demo:v1", "--replicas", replicas)
    orlop("rollout", "status", "deployment/web", timeout_flag(90))


def start_site(lab: Lab, node: str) -> None:
    """Starts a pod behind a Service and an Ingress, which are all named `web`."""
    start_pod(lab, "web", node)
    lab.laptop.orlop("expose", "pod", "web", "--port=80", "--target-port=8080")
    lab.laptop.orlop("create", "ingress", "web", "--rule=shop.example.com/*=web:80")


def site_addresses(lab: Lab) -> list[str]:
    """Returns the addresses that the Ingress of `start_site` lists."""
    load_balancer = get(lab, "ingress/web").get("status", {}).get("loadBalancer", {})
    return [entry["ip"] for entry in load_balancer.get("ingress", [])]


def wait_for_answer(host: Host, url: str, in_pod: bool = False) -> None:
    """Waits until a host, or its pod, gets a response."""
    wait_until(lambda: host.answers(url, in_pod, seconds=0), f"{url} answers on {host}", 30)
