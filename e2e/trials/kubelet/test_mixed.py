"""A cluster with one node of each kind: `server` has Orlop's kubelet, and `box` has Kubernetes'.

The tests share the cluster, and each leaves it sound.
"""

import contextlib
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab import images, manifests, needs, sandbox
from lab.cluster import Namespace
from lab.hosts import API_PORT, Lab, Labs
from lab.installation import install, wait_until_ready
from lab.traffic import http_get
from lab.waiting import assert_becomes, eventually, scaled, wait_until
from trials.kubelet import kubelet_host

pytestmark = pytest.mark.needs("kubelet", "containerd", "runc", "runsc", "/usr/lib/cni/loopback")

# Serves the name of the pod on port 8080, and on port 8081 of the loopback address.
SERVE = """
echo started
hostname >/tmp/index.html
httpd -p 8080 -h /tmp
httpd -p 127.0.0.1:8081 -h /tmp
exec sleep 36000
"""
KUBELET_KEY = "/run/orlop-kubelet/tls.pem"


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with contextlib.closing(Labs(sandbox.directory())) as labs:
        lab = labs.internet("server,box=public", ssh=False)
        install([lab["server"]], server_flags=["--enable-agent"])

        box = lab["box"]
        box.install(needs.orlop_binary())
        with images.busybox().archive() as archive:
            kubelet_host.install(box, images.BOX, [archive])
        kubelet_host.add_gvisor(box)
        join_box(lab)
        yield lab


@pytest.fixture
def namespace(lab: Lab) -> Iterator[Namespace]:
    """A new namespace. The kubeconfig is read for each test, because a test rotates the CA."""
    namespace = lab["server"].cluster().create_namespace(f"t{secrets.token_hex(3)}")
    yield namespace
    lab["server"].orlop("delete", "namespace", namespace.name)


def join_box(lab: Lab) -> None:
    kubelet_host.join(lab["box"], lab["server"])
    wait_until_ready(lab["server"].cluster(), lab["box"])


def start_pod(namespace: Namespace, name: str, script: str = SERVE, **fields: Any) -> str:
    """Runs a pod until it is ready, and returns its address."""
    namespace.apply(manifests.pod(name, script, **fields))
    namespace.wait_until_running(name)
    namespace.orlop("wait", f"pod/{name}", "--for=condition=Ready", f"--timeout={scaled(90):g}s")
    return namespace.pod(name)["status"]["podIP"]


def fetch(namespace: Namespace, pod: str, address: str) -> str:
    return namespace.exec(pod, f"timeout 3 wget -qO- http://{address}/", check=False).output


def assert_reaches(namespace: Namespace, source: str, address: str, target: str) -> None:
    assert_becomes(lambda: fetch(namespace, source, address), target, interval=1)


def assert_forwards(namespace: Namespace, pod: str, port: int) -> None:
    with namespace.orlop.start("port-forward", pod, f"18080:{port}") as forwarder:
        forwarder.wait_for_output("Forwarding from")
        assert http_get("127.0.0.1", 18080, timeout=scaled(20)).text == pod


def assert_event(namespace: Namespace, pod: str, text: str) -> None:
    events = namespace.path(f"events?fieldSelector=involvedObject.name={pod}")
    for attempt in eventually():
        with attempt:
            assert text in " ".join(event["message"] for event in namespace.api.items(events)), pod


def test_network(lab: Lab, namespace: Namespace) -> None:
    """Pods of both nodes reach each other by address and by a Service's name, and reach the API."""
    addresses = {}
    for node in ("server", "box"):
        addresses[f"on-{node}"] = start_pod(namespace, f"on-{node}", nodeName=node)
        namespace.orlop("expose", "pod", f"on-{node}", "--port=80", "--target-port=8080")

    for source in addresses:
        for target, address in addresses.items():
            assert_reaches(namespace, source, f"{address}:8080", target)
            assert_reaches(namespace, source, f"{target}.{namespace.name}", target)
    namespace.exec("on-box", "nc -w 3 kubernetes.default.svc.cluster.local 443 -e true")
    assert namespace.api.request("GET", namespace.path("services/on-box/proxy/")).text == "on-box"

    # A restarted agent knows which addresses are taken.
    lab["box"].run("systemctl", "restart", "orlop-agent")
    taken = addresses["on-box"]
    assert_reaches(namespace, "on-server", f"{taken}:8080", "on-box")
    assert start_pod(namespace, "later", nodeName="box") != taken
    assert_reaches(namespace, "later", f"{taken}:8080", "on-box")


def test_isolation(namespace: Namespace) -> None:
    """A pod cannot forge its address, and a NetworkPolicy applies to the first packet of a pod."""
    target = start_pod(namespace, "target", nodeName="server")
    net_admin = {"securityContext": {"capabilities": {"add": ["NET_ADMIN"]}}}
    forger = start_pod(namespace, "forger", nodeName="box", container=net_admin)
    assert_reaches(namespace, "forger", f"{target}:8080", "target")

    forged = forger.rpartition(".")[0] + ".250"
    namespace.exec("forger", f"ip addr add {forged}/32 dev eth0")
    count_pings = "awk '/^Icmp: [0-9]/ { print $2 }' /proc/net/snmp"
    pings = namespace.exec("target", count_pings).output
    namespace.exec("forger", f"ping -c 2 -W 1 -I {forged} {target}", check=False)
    assert namespace.exec("target", count_pings).output == pings

    namespace.apply("""
        apiVersion: networking.k8s.io/v1
        kind: NetworkPolicy
        metadata: {name: closed}
        spec: {podSelector: {matchLabels: {app: closed}}, policyTypes: [Ingress, Egress]}
    """)
    script = f"timeout 3 wget -qO- http://{target}:8080/; {SERVE}"
    closed = start_pod(namespace, "closed", script, nodeName="box")
    wait_until(lambda: "started" in namespace.logs("closed"), "the pod has tried its request")
    assert "target" not in namespace.logs("closed")
    assert fetch(namespace, "target", f"{closed}:8080") != "closed"


def test_streams(namespace: Namespace) -> None:
    """Logs, log search, exec, attach, port-forward, top and the proxy to the node work."""
    orlop = namespace.orlop
    start_pod(namespace, "web", nodeName="box")
    assert_becomes(lambda: orlop("logs", "web", "--tail=1").output, "started")
    assert "started" in orlop("logs", "web", "--grep=start").output
    result = orlop("logs", "web", "--previous", check=False)
    assert not result.ok
    assert "previous terminated container" in result.output

    # The end of the input must arrive.
    for client in (orlop, namespace.kubectl):
        count_input = client.bind("exec", "-i", "web", "--", "sh", "-c", "wc -c; exit 7")
        result = count_input(stdin="x" * 300_000, check=False, timeout=60)
        assert result.status == 7
        assert result.stdout.strip() == "300000"
    assert not orlop("exec", "web", "--", "/absent", check=False).ok

    # Without stdinOnce, containerd ends the output with the input.
    reader = {"stdin": True, "stdinOnce": True}
    script = 'read line; echo "got $line"; sleep 2'
    start_pod(namespace, "reader", script, container=reader, nodeName="box", restartPolicy="Never")
    assert "got hello" in orlop("attach", "-i", "reader", stdin="hello\n", timeout=60).output

    assert_forwards(namespace, "web", 8081)
    for attempt in eventually(120, interval=2):
        with attempt:
            assert orlop("top", "pod", "web", check=False).ok
            assert orlop("top", "node", "box", check=False).ok

    # The proxy serves the kubelet's metrics, but runs no commands.
    proxy = "/api/v1/nodes/box/proxy"
    assert "kubelet_running_pods" in orlop("get", "--raw", f"{proxy}/metrics").stdout
    run_command = f"{proxy}/run/{namespace.name}/web/main?cmd=id"
    assert namespace.api.request("POST", run_command).status >= 400


def test_placement(lab: Lab, namespace: Namespace, work: Path) -> None:
    """Pods that need the built-in kubelet stay away or do not start, and `why` says so."""
    only_box = {"orlop.dev/external-kubelet": "true"}
    volume = {"name": "data", "persistentVolumeClaim": {"claimName": "data"}}
    built_image = {"image": f"cluster.local/{namespace.name}/web:1"}
    with_options = [
        manifests.pod("options", nodeSelector=only_box),
        manifests.pod("pinned", nodeName="box"),
    ]
    for pod in with_options:
        options = '{"main": {"user": "web"}}'
        pod["metadata"]["annotations"] = {"orlop.dev/container-options": options}
    namespace.apply(
        manifests.object_list(
            manifests.claim("data"),
            manifests.pod("volume", volumes=[volume], nodeSelector=only_box),
            manifests.pod("image", container=built_image, nodeSelector=only_box),
            *with_options,
        )
    )

    for name in ("volume", "image", "options", "pinned"):
        assert_event(namespace, name, "external kubelet, which lacks")
        assert namespace.pod(name)["status"]["phase"] == "Pending", name
    assert "external kubelet" in namespace.orlop("why", "pod/options", check=False).output

    # A late call for a deleted pod must not connect its sandbox as the next pod with that name.
    earlier_pod = f"K8S_POD_NAMESPACE={namespace.name};K8S_POD_NAME=pinned;K8S_POD_UID=earlier"
    late_call = {"CNI_COMMAND": "ADD", "CNI_ARGS": earlier_pod}
    assert "was replaced" in lab["box"].run("orlop", env=late_call, check=False).output

    (work / "Dockerfile").write_text("FROM scratch\nCOPY . /\n")
    result = namespace.orlop("build", "-t", "web", "--node=box", work, check=False)
    assert not result.ok
    assert "runs no builds" in result.output


def test_health(lab: Lab, namespace: Namespace) -> None:
    """The cluster is healthy after a rotation of the CA, and `why` names a stopped kubelet."""
    server = lab["server"]
    start_pod(namespace, "web", nodeName="box")
    namespace.orlop("expose", "pod", "web", "--port=8080")

    server.orlop("key", "rotate", "ca", "--overlap=1s", "--wait")
    namespace = server.cluster().namespace(namespace.name)
    start_pod(namespace, "after-rotation", nodeName="box")
    for attempt in eventually(90, interval=2):
        with attempt:
            status = server.orlop("status", check=False).output
            assert ["Health", "healthy"] in [line.split() for line in status.splitlines()], status

    lab["box"].run("systemctl", "stop", "orlop-kubelet")
    try:
        result = namespace.orlop("logs", "web", check=False, timeout=30)
        assert result.status == 1
        assert "cannot reach the kubelet" in result.output

        for attempt in eventually(90, interval=2):
            with attempt:
                explanation = server.orlop("why", "node/box", check=False).output
                assert "kubelet and containerd" in explanation
    finally:
        join_box(lab)


def test_gvisor(namespace: Namespace) -> None:
    """A RuntimeClass sends a pod to gVisor, and a node without the handler does not run the pod."""
    namespace.apply(kubelet_host.guide("Run pods in gVisor")[1])
    namespace.orlop("label", "--overwrite", "node", "box", "gvisor=true")
    address = start_pod(namespace, "sandboxed", runtimeClassName="gvisor")
    assert "gVisor" in namespace.orlop("exec", "sandboxed", "--", "dmesg").output

    start_pod(namespace, "client", nodeName="server")
    assert_reaches(namespace, "client", f"{address}:8080", "sandboxed")
    assert_forwards(namespace, "sandboxed", 8080)

    anywhere = {"metadata": {"name": "anywhere"}, "handler": "runsc"}
    namespace.api.create("/apis/node.k8s.io/v1/runtimeclasses", anywhere)
    server = {"kubernetes.io/hostname": "server"}
    namespace.apply(manifests.pod("refused", runtimeClassName="anywhere", nodeName="server"))
    namespace.apply(manifests.pod("unscheduled", runtimeClassName="anywhere", nodeSelector=server))
    assert_event(namespace, "refused", "runsc")
    assert_event(namespace, "unscheduled", "runsc")
    assert "nodeName" not in namespace.pod("unscheduled")["spec"]


@pytest.mark.needs("sshd")
def test_revocation(lab: Lab, namespace: Namespace) -> None:
    """The kubelet of a deleted Node loses its access and its pods, and `node remove` stops it."""
    server, box = lab.hosts
    start_pod(namespace, "web", nodeName="box")
    namespace.orlop("delete", "node", "box")

    # The kubelet's key works neither at the agent's relay nor at the server.
    curl = box.run.bind("curl", "-sS", "--cert", KUBELET_KEY)
    only_status = ["-o", "/dev/null", "-w", "%{http_code}"]
    to_relay = ["--http2", "--cacert", KUBELET_KEY, "--resolve", "localhost:10252:127.0.0.1"]
    ask_relay = curl.bind(*only_status, *to_relay, "https://localhost:10252/api/v1/services")
    assert_becomes(lambda: ask_relay(check=False).output, "403", timeout=10)
    services = f"https://{server.public_address}:{API_PORT}/api/v1/services"
    assert "ServiceList" not in curl("--insecure", services, check=False).output

    for attempt in eventually(180, interval=2):
        with attempt:
            assert "RUNNING" not in box.run("ctr", "--namespace=k8s.io", "tasks", "list").stdout

    box.shell("systemctl stop orlop-kubelet orlop-agent; rm /run/orlop-kubelet/flags.env")
    join_box(lab)

    box.start_sshd()
    server.orlop("node", "remove", "box", "--force", "--ssh", f"root@{box.public_address}")
    assert not box.run("systemctl", "is-active", "orlop-kubelet", check=False).ok

    box.install(needs.orlop_binary())
    join_box(lab)
