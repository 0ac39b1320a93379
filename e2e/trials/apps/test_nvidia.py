"""NVIDIA's GPUs, with stand-ins for the driver and the device plugin.

What goes wrong elsewhere:

- The plugin's pod does not find the driver, and nothing names the runtime class (k3s#4070,
  k3s#8248, k8s-device-plugin#477).
- A pod without a request gets all GPUs, because its image asks for them (k8s-device-plugin#87,
  #195, #1605). So does a pod that requests 0 (k8s-device-plugin#61).
- A pod that requests one GPU takes all GPUs with the variable (k8s-device-plugin#90).
- "unresolvable CDI devices" names no remedy (nvidia-container-toolkit#146).
- After an update of the driver, the spec names libraries that are gone
  (nvidia-container-toolkit#450, #692).
- Compose files ask for GPUs in four ways (docker/compose#6691, #12184).
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import images, manifests
from lab.api import Object
from lab.app import App
from lab.images import Image
from lab.local_cluster import LocalCluster, LocalClusters
from lab.waiting import assert_becomes, eventually, wait_until
from trials.apps.device_plugin import RESOURCE, VARIABLE, device_plugin
from trials.apps.nvidia_driver import GPU_IDS, Driver

PLUGINS = "/var/lib/kubelet/device-plugins"
LIST_GPUS = 'ls /dev | grep "^nvidia[0-9]"'
COUNT_GPUS = f"{LIST_GPUS} | wc -l"
PRINT_DRIVER_VERSION = "cat /etc/ld.so.cache"
PRIVILEGED = {"privileged": True}
UNPRIVILEGED = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}

PROJECT = """
services:
  web: {image: "cuda:1", restart: always, stop_grace_period: 1s, %(settings)s}
"""


def cuda_image() -> Image:
    """Returns an image that asks for all GPUs, as NVIDIA's images do."""
    return images.busybox("cuda:1", Env=["PATH=/bin", f"{VARIABLE}=all"])


class GpuNode:
    """The only node of a cluster. It has the driver, but no CDI spec and no plugin yet."""

    def __init__(self, cluster: LocalCluster, work: Path) -> None:
        cluster.load_image_on_nodes(cuda_image())
        self.api = cluster.api
        self.namespace = cluster.create_namespace()
        self.folder = cluster.data_dir / "nodes/node-1"
        self.driver = Driver(work, self.folder / "cdi/nvidia.yaml")

    def status(self) -> Object:
        return self.api.get("/api/v1/nodes/node-1")["status"]

    def create_pod(
        self,
        name: str,
        script: str = LIST_GPUS,
        runtime: str | None = "nvidia",
        visible: str | None = None,
        gpus: int | None = None,
        volumes: list[Object] | None = None,
        **container: object,
    ) -> None:
        """Creates a pod with `visible` as the value of `VARIABLE`, and a limit of `gpus`."""
        container.setdefault("image", "cuda:1")
        if visible is not None:
            container["env"] = [{"name": VARIABLE, "value": visible}]
        if gpus is not None:
            container["resources"] = {"limits": {RESOURCE: gpus}}

        spec = {"runtimeClassName": runtime, "restartPolicy": "Never", "volumes": volumes}
        self.namespace.apply(manifests.pod(name, f"{script}; true", container, **spec))

    def create_plugin_pod(self, name: str, runtime: str | None = "nvidia") -> None:
        """Creates a pod with the privileges of NVIDIA's DaemonSet."""
        self.create_pod(
            name,
            runtime=runtime,
            securityContext=UNPRIVILEGED,
            volumes=[{"name": "plugins", "hostPath": {"path": PLUGINS, "type": "Directory"}}],
            volumeMounts=[{"name": "plugins", "mountPath": PLUGINS}],
        )

    def output(self, pod: str) -> list[str]:
        """Waits until the script of a pod has run, and returns the lines of its log."""
        [container] = self.namespace.wait_until_terminated(pod)["status"]["containerStatuses"]
        assert container["state"]["terminated"]["exitCode"] == 0, container
        return self.namespace.logs(pod).splitlines()

    def warnings(self, pod: str) -> str:
        path = self.namespace.path(f"events?fieldSelector=involvedObject.name%3D{pod}")
        events = self.api.items(path)
        return "\n".join(event["message"] for event in events if event["type"] == "Warning")

    def assert_warns(self, pod: str, text: str) -> None:
        for attempt in eventually(30):
            with attempt:
                assert text in self.warnings(pod)

    @contextlib.contextmanager
    def plugin(self) -> Iterator[None]:
        """Checks that the plugin's pod sees all GPUs, and then runs the plugin in its place."""
        self.driver.generate_spec()
        self.create_plugin_pod("plugin")
        assert self.output("plugin") == ["nvidia0", "nvidia1"]

        folder = self.folder / "kubelet/device-plugins"
        wait_until((folder / "kubelet.sock").exists, "the agent accepts device plugins")
        with device_plugin(folder, GPU_IDS):
            assert_becomes(lambda: self.status()["allocatable"].get(RESOURCE), "2")
            yield


@pytest.fixture
def node(clusters: LocalClusters, work: Path) -> GpuNode:
    # With one node, pods that request no GPU run beside the GPUs too.
    return GpuNode(clusters.start(nodes=1), work)


def test_variable(node: GpuNode) -> None:
    """The variable gives GPUs only to privileged containers. Other pods get an event instead."""
    node.driver.generate_spec()
    handlers = {handler.get("name") for handler in node.status()["runtimeHandlers"]}
    assert handlers >= {"nvidia", "nvidia-cdi"}

    node.namespace.kubectl("create", "configmap", "gpus", f"--from-literal={VARIABLE}=0")
    node.create_pod("image")
    node.create_pod("env", visible="0", runtime="nvidia-cdi")
    node.create_pod("env-from", envFrom=[{"configMapRef": {"name": "gpus"}}], image=images.BOX)
    node.create_pod("zero", gpus=0)
    for pod in "image", "env", "env-from", "zero":
        assert node.output(pod) == []
        node.assert_warns(pod, "add nvidia.com/gpu")

    # A pod without the runtime class expects no GPU.
    node.create_pod("cpu", runtime=None)
    assert node.output("cpu") == []
    assert VARIABLE not in node.warnings("cpu")

    # A chart can bring the runtime class, which Helm refuses if the class exists already.
    for name in "nvidia", "gpu":
        runtime_class = {"metadata": {"name": name}, "handler": "nvidia"}
        node.api.create("/apis/node.k8s.io/v1/runtimeclasses", runtime_class)
        node.create_pod(name, runtime=name, visible="1", securityContext=PRIVILEGED)
        assert node.output(name) == ["nvidia1"]


def test_spec(node: GpuNode) -> None:
    """A missing or outdated CDI spec causes an event with the command that lets the pod start."""
    node.create_pod("missing", PRINT_DRIVER_VERSION, securityContext=PRIVILEGED)
    node.assert_warns("missing", "nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml")
    node.driver.generate_spec()
    assert node.output("missing") == [node.driver.version]

    node.driver.install("550.67")
    node.create_pod("outdated", PRINT_DRIVER_VERSION, securityContext=PRIVILEGED)
    node.assert_warns("outdated", f"nvidia-ctk cdi generate --output={node.driver.spec_path}")
    node.driver.generate_spec()
    assert node.output("outdated") == ["550.67"]


def test_plugin(node: GpuNode) -> None:
    """The plugin's pod sees all GPUs. Other pods see their allocated GPUs, and the driver."""
    node.create_plugin_pod("without-class", runtime=None)
    node.assert_warns("without-class", "set runtimeClassName: nvidia")

    with node.plugin():
        for pod, runtime, visible in [
            ("one", "nvidia", None),
            ("no-class", None, None),
            ("all", "nvidia", "all"),
            ("both", "nvidia", "0,1"),
        ]:
            node.create_pod(pod, COUNT_GPUS, runtime, visible, gpus=1)
            assert node.output(pod) == ["1"]
        node.assert_warns("both", "only the GPUs that are allocated")

        # Each field of the spec takes effect, even in the most restricted container.
        outputs = {
            f"echo $NVIDIA_CTK_LIBCUDA_DIR ${VARIABLE}": "/usr/lib void",
            "id -G | grep -ow 44": "44",
            "stat -c '%a %g' /dev/dri/renderD129": "660 44",
            "head -c 1 /dev/dri/renderD129 | wc -c": "1",
            "head -c 2 /dev/nvidia1 | wc -c": "2",
            "ls /dev/nvidiactl": "/dev/nvidiactl",
            f"{PRINT_DRIVER_VERSION}; echo": node.driver.version,
            "test -S /run/nvidia-persistenced/socket && echo socket": "socket",
            "grep libcuda /proc/mounts | grep -ow ro,nosuid,nodev": "ro,nosuid,nodev",
        }
        restricted = {"runAsUser": 1000, "readOnlyRootFilesystem": True, **UNPRIVILEGED}
        node.create_pod("fields", "\n".join(outputs), gpus=2, securityContext=restricted)
        assert node.output("fields") == list(outputs.values())


def reservation(device: str) -> str:
    """Returns the setting of a service that reserves a device with these fields."""
    return "deploy: {resources: {reservations: {devices: [{capabilities: [gpu], " + device + "}]}}}"


def refusal(app: App, settings: str) -> str:
    """Asserts that a service with these settings is refused, and returns the message."""
    app.write_compose(PROJECT % {"settings": settings})
    result = app.deploy(check=False)
    assert result.status == 1
    return result.output


def deployed_gpus(app: App, settings: str) -> int:
    """Deploys a service with these settings, and returns how many GPUs it sees."""
    app.write_compose(PROJECT % {"settings": settings})
    app.deploy()
    return int(app.exec("web", COUNT_GPUS).stdout)


def test_compose(node: GpuNode, work: Path) -> None:
    """A service gets the GPUs that it reserves. Other ways to ask are refused with good advice."""
    app = App(node.namespace, work / "checkout")
    app.load_image(cuda_image())
    assert "device plugin" in refusal(app, "gpus: all")

    with node.plugin():
        as_device = 'devices: ["nvidia.com/gpu=all"]'
        by_cdi_name = reservation('driver: cdi, device_ids: ["nvidia.com/gpu=all"]')
        by_index = reservation('driver: nvidia, device_ids: ["0"]')
        assert "add gpus: [{count: 1}]" in refusal(app, "runtime: nvidia")
        assert "replace it with gpus: [{count: 1}]" in refusal(app, as_device)
        assert "driver: nvidia and count: 1" in refusal(app, by_cdi_name)
        assert "use count" in refusal(app, by_index)

        assert deployed_gpus(app, "runtime: nvidia, gpus: [{count: 1}]") == 1
        assert deployed_gpus(app, reservation("driver: nvidia, count: 2")) == 2
        assert deployed_gpus(app, "gpus: all") == 1
