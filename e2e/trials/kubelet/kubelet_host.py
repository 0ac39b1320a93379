"""Makes a host a node with Kubernetes' kubelet and containerd, as docs/guides/containerd.md says.

This needs kubelet, and Debian's containerd, runc and containernetworking-plugins. gVisor also needs
runsc. e2e/conformance/run uses this module too.
"""

import json
import re
import secrets
import shutil
from collections.abc import Iterable
from pathlib import Path

from lab import needs
from lab.hosts import Host

# The kubelet would set these for the whole machine, so the host gets files with the wanted values.
SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1000000,
    "kernel/keys/root_maxbytes": 25000000,
}
# Gives the host its own /usr/lib/cni, and the cgroup $CGROUP in each hierarchy.
PREPARE = """
mkdir -p /run/cni-plugins /run/sysctls /etc/orlop/kubelet.conf.d
cp /usr/lib/cni/loopback /run/cni-plugins/
mount --bind /run/cni-plugins /usr/lib/cni
ln -sf "$KUBELET" /usr/local/bin/kubelet

for top in $(awk '$3 ~ /^cgroup/ { print $2 }' /proc/mounts); do
    for dir in "$top/orlop" "$top$CGROUP"; do
        mkdir -p "$dir"
        for file in cpuset.cpus cpuset.mems; do
            if [ -f "$top/$file" ] && [ -z "$(cat "$dir/$file")" ]; then
                cat "$top/$file" >"$dir/$file"
            fi
        done
    done
done
"""
# There is no registry. Without CAP_SYS_RESOURCE, a process cannot lower its OOM score.
CONTAINERD_CONFIG = """\
version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "/var/lib/containerd/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause_image}"
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
"""
CONTAINERD_UNIT = "[Service]\nExecStart=containerd\nKillMode=process\n"
KUBELET_CONFIG = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    # The disk of the test host may be nearly full.
    "evictionHard": {"nodefs.available": "100Mi", "imagefs.available": "100Mi"},
    "imageGCHighThresholdPercent": 100,
    "failCgroupV1": False,
    "volumePluginDir": "/var/lib/kubelet/volume-plugins",
}


def guide(heading: str) -> list[str]:
    """Returns the code blocks of a section of the guide."""
    text = (needs.REPOSITORY / "docs/guides/containerd.md").read_text()
    section = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"^```\w*\n(.*?)^```", section, re.MULTILINE | re.DOTALL)


def install(host: Host, pause_image: str, archives: Iterable[Path]) -> None:
    """Does what the packages do on a real host, and imports images, among them `pause_image`."""
    cgroup = f"/orlop/kubelet-{secrets.token_hex(6)}"
    # The lab removes the cgroups in this file with the host.
    with (host.folder / "cgroups").open("a") as cgroups:
        cgroups.write(f"\n{cgroup}\n")
    host.shell(PREPARE, env={"KUBELET": needs.program("kubelet"), "CGROUP": cgroup})

    for name, value in SYSCTLS.items():
        cover = f"/run/sysctls/{Path(name).name}"
        host.shell(f"echo {value} >{cover}; mount --bind {cover} /proc/sys/{name}")

    files = {
        "/etc/orlop/kubelet.conf.d/lab.conf": json.dumps(KUBELET_CONFIG | {"cgroupRoot": cgroup}),
        "/etc/containerd/config.toml": CONTAINERD_CONFIG.format(pause_image=pause_image),
        "/etc/systemd/system/containerd.service": CONTAINERD_UNIT,
    }
    for path, content in files.items():
        host.path(path).write_text(content)

    host.run("systemctl", "start", "containerd")
    for archive in archives:
        host.run("ctr", "--namespace=k8s.io", "images", "import", archive)


def join(host: Host, server: Host) -> None:
    """Joins the cluster of a running server."""
    _, address, _, token = server.join_flags()
    host.run("cp", needs.REPOSITORY / "deploy/systemd/orlop-agent.service", "/etc/systemd/system/")
    host.shell(guide("Join the cluster")[0], env={"SERVER": address, "TOKEN": token})


def add_gvisor(host: Host) -> None:
    """Adds the handler `runsc` to containerd."""
    script = guide("Run pods in gVisor")[0]
    if not shutil.which("containerd-shim-runsc-v1"):
        adapter = Path(__file__).with_name("runsc-adapter")
        runtime = f'"io.containerd.runc.v2"\noptions.BinaryName = "{adapter}"'
        script = script.replace('"io.containerd.runsc.v1"', runtime)
    host.shell(script)
