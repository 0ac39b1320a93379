"""A replicated ReadWriteMany volume of the default size, to which pods on two nodes write.

The steps share one guest, because it is slow. Each step prints its result.
"""

from pathlib import Path

from lab import images, manifests
from lab.api import Object
from lab.guest import Guest
from vm import two_nodes

NODES_DIR = "/var/lib/orlop/nodes"
# The preferred node of each Deployment. The first Deployment decides where the volume is created.
WRITERS = {"first": "node-1", "second": "node-1", "third": "node-2"}

# Each write is a file that contains its name, and is acknowledged in the pod's log after fsync.
# The last write comes well after the pod was told to stop.
WRITE = """
write() {
    echo $1 | dd of=/data/$1 conv=fsync 2>/dev/null && echo $1 >>/log/$HOSTNAME
}
trap 'sleep 5; write $HOSTNAME.last; exit' TERM
while true; do count=$((count + 1)); write $HOSTNAME.$count; sleep 1; done
"""


def writer(name: str) -> Object:
    node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [WRITERS[name]]}
    preference = {"weight": 100, "preference": {"matchExpressions": [node]}}
    affinity = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [preference]}}
    container = {
        "args": [f"writer-{name}"],
        "volumeMounts": [{"name": volume, "mountPath": f"/{volume}"} for volume in ("data", "log")],
    }
    volumes = [
        {"name": "data", "persistentVolumeClaim": {"claimName": "shared"}},
        {"name": "log", "emptyDir": {}},
    ]
    spec = manifests.pod_spec(
        WRITE, container, volumes=volumes, affinity=affinity, terminationGracePeriodSeconds=30
    )
    return manifests.deployment(name, spec)


def wait_for_writers(guest: Guest, folder: str) -> None:
    """Waits for a write of a new pod of each Deployment, and links their logs into a folder."""
    guest.run("mkdir", folder)
    for name in WRITERS:
        logs = f"{NODES_DIR}/*/pods/*/volumes/log/{name}-*"
        guest.retry(f"log=$(find {logs} -links 1); ln $log {folder}/", 300)


def writer_nodes(guest: Guest) -> dict[str, str]:
    pods = guest.orlop("get", "pods", "--selector=app", "-o", "json").json()["items"]
    return {
        pod["metadata"]["labels"]["app"]: pod["spec"]["nodeName"]
        for pod in pods
        if "deletionTimestamp" not in pod["metadata"]
    }


def mount_of(guest: Guest, name: str) -> str:
    """Returns the path at which the guest sees the volume as the newest pod of a writer does."""
    for pid in reversed(guest.run("pgrep", "-f", f"writer-{name}$").stdout.split()):
        if guest.run("grep", r"^NSpid:.*\s1$", f"/proc/{pid}/status", check=False).ok:
            return f"/proc/{pid}/root/data"
    raise AssertionError(f"the writer {name} does not run")


def lock_faults(guest: Guest) -> list[str]:
    mounts = [mount_of(guest, name) for name in WRITERS]
    probe = Path(__file__).with_name("lock_probe.py").read_text()
    return guest.run("python3", "-", *mounts, stdin=probe).stdout.splitlines()


def acknowledged(guest: Guest, folder: str) -> set[str]:
    return set(guest.shell(f"cat {folder}/*").stdout.split())


def lost_writes(guest: Guest, writes: set[str]) -> list[str]:
    script = f"cd -P {mount_of(guest, 'first')}; xargs cat"
    found = guest.shell(script, stdin="\n".join(writes), check=False).stdout.split()
    print(f"{len(found)} of {len(writes)} acknowledged writes are there")
    return [f"{name} is lost" for name in sorted(writes.difference(found))]


def wait_for_replica(guest: Guest, primary: str) -> None:
    guest.retry(rf"""orlop get node {primary} -o json | grep -qF 'isCurrent\":true'""", 600)


def start(guest: Guest) -> None:
    two_nodes.start(guest)
    with images.busybox().archive() as archive:
        guest.put(archive)
        guest.orlop("image", "load", "--local", "--data-dir=/var/lib/orlop", archive.name)

    replicate = {"orlop.dev/replicate": "true"}
    claim = manifests.claim("shared", annotations=replicate, accessModes=["ReadWriteMany"])
    two_nodes.apply(guest, claim, writer("first"))
    guest.orlop("rollout", "status", "deployment/first", "--timeout=5m")
    two_nodes.apply(guest, writer("second"), writer("third"))
    wait_for_writers(guest, "at-start")
    assert writer_nodes(guest) == WRITERS


def switch_over(guest: Guest) -> list[str]:
    wait_for_replica(guest, "node-1")
    print(guest.orlop("volume", "move", "shared", "--to-node=node-2", timeout=300).output)
    wait_for_writers(guest, "after-switchover")

    writes = acknowledged(guest, "at-start")
    faults = lost_writes(guest, writes)
    if sum(name.endswith(".last") for name in writes) != len(WRITERS):
        faults.append("a pod could not write while it stopped")
    if (nodes := writer_nodes(guest)) != WRITERS:
        faults.append(f"the pods have left their preferred nodes: {nodes}")

    scheduled = guest.orlop("get", "events", "--field-selector=reason=Scheduled", "-o", "name")
    if (count := len(scheduled.stdout.split())) > 3 * len(WRITERS):
        faults.append(f"{count} pods were scheduled, so replacements were deleted in a loop")
    return faults


def expand(guest: Guest) -> list[str]:
    # These paths end with their containers, so no pod may restart.
    mounts = {name: mount_of(guest, name) for name in WRITERS}
    patch = '{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}'
    guest.orlop("patch", "pvc", "shared", "--patch", patch)
    condition = "--for=jsonpath={.status.capacity.storage}=2Gi"
    guest.orlop("wait", "pvc/shared", condition, "--timeout=5m", timeout=300)

    faults = []
    for name, mount in mounts.items():
        blocks, block_size = guest.run("stat", "-f", "--format=%b %S", mount).stdout.split()
        mebibytes = int(blocks) * int(block_size) >> 20
        if mebibytes < 1800:
            faults.append(f"the writer {name} sees {mebibytes} MiB")
    return faults


def signal_agent(guest: Guest, signal: str) -> None:
    guest.run("pkill", f"-{signal}", "-f", f"internal agent {NODES_DIR}/node-2/")


def set_link(guest: Guest, state: str) -> None:
    guest.shell(f"ip link set $(basename /sys/class/net/orl*n2) {state}")


def fail_over(guest: Guest) -> list[str]:
    # A failover may lose the last writes, but not the writes that half a minute of writes followed.
    wait_for_replica(guest, "node-2")
    writes = acknowledged(guest, "after-switchover")
    guest.retry(f"[ $(cat after-switchover/* | wc -l) -ge {len(writes) + 30 * len(WRITERS)} ]")

    guest.run("touch", f"{NODES_DIR}/node-2/no-watchdog")
    signal_agent(guest, "STOP")
    set_link(guest, "down")
    guest.orlop("wait", "node/node-2", "--for=condition=Ready=Unknown", "--timeout=5m")
    print(guest.orlop("volume", "failover", "node-2", timeout=300).output)

    wait_for_writers(guest, "after-failover")
    return lost_writes(guest, writes | acknowledged(guest, "at-start"))


def reconnect(guest: Guest) -> list[str]:
    """The previous pods end on both nodes, although their server does not answer."""
    set_link(guest, "up")
    signal_agent(guest, "CONT")
    remaining = "! find after-switchover -type f -links 2 | grep ."
    result = guest.retry(remaining, 180, check=False)
    return [] if result.ok else [f"these pods remain: {result.stdout.split()[-3:]}"]


def shut_down(guest: Guest) -> list[str]:
    """The clients on the volume's node stop before their server, and leave no mount."""
    guest.run("systemctl", "kill", "--kill-whom=main", "orlop-up")
    guest.retry("! systemctl is-active orlop-up", 50)

    faults = guest.shell("grep -E ' nfs[4d] ' /proc/mounts", check=False).stdout.splitlines()
    writes = acknowledged(guest, "after-failover")
    if sum(name.endswith(".last") for name in writes) != len(WRITERS):
        faults.append("a pod could not write while it stopped")
    return faults


def test_shared_takeover(guest: Guest) -> None:
    """Locks hold between all pods, and the writers continue after a switchover and a failover."""
    steps = {
        "locks": lock_faults,
        "switchover": switch_over,
        "locks after the switchover": lock_faults,
        "online expansion": expand,
        "failover": fail_over,
        "return of the lost node": reconnect,
        "locks after the failover": lock_faults,
        "shutdown": shut_down,
    }
    start(guest)

    faults = {}
    for name, step in steps.items():
        faults[name] = step(guest)
        print(f"{name}: {faults[name] or 'ok'}", flush=True)
    assert not any(faults.values()), faults
