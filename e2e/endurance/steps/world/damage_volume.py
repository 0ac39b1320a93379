"""A disk damages an upload in one of the two copies of its volume, and the team checks the volume.

Before the check, the damaged host may reboot, or the volumes may switch over. No write may be lost.
Damage whose recovery loses the last writes is left to `trials/replicas/test_random_damage.py`.
"""

import faults
import operations
import replicas
from history import now
from lab import damage
from lab.hosts import Host
from lab.waiting import poll
from project import NAME

EXCLUDES = ["everything"]
# Few projects have replicas.
WEIGHT = 3

KINDS = {
    "bit": damage.flip_bit,
    "zeros": damage.zero_block,
    "truncation": damage.truncate,
    "deletion": lambda image, _offset: damage.delete(image),
}


def choose(team, random):
    copy = random.choice(["primary", "replica"])
    kinds = ["bit", "zeros"] if copy == "primary" else list(KINDS)
    then = random.choice(["nothing", "reboot", "move"])
    return {"copy": copy, "kind": random.choice(kinds), "then": then}


def precondition(team, then, **_):
    volume = team.replicas.get(team.project.claims().get("web"))
    if not volume or volume["state"] != "current":
        return False
    if then == "move" and operations.has_host_path(team, volume["primary"]):
        return False
    return team.is_complete() and team.can_work()


def run(team, copy, kind, then):
    claim = team.project.claims()["web"]
    upload = wait_for_copied_upload(team, claim)
    volume = team.replicas[claim]
    host = volume[copy]
    (block,) = damage.blocks_of(image_of(team, claim, "primary"), f"/data/{upload}")
    content = damage.read(image_of(team, claim, "primary"), block)
    earlier_reports = reports(team, claim)

    what = f"the {copy} of {claim} on {host}"
    team.history.add_problem(f"{what} is damaged")
    KINDS[kind](image_of(team, claim, copy), block.start)

    if then == "reboot":
        faults.interrupt(team, host, f"{host} reboots", Host.shut_down, 0, Host.power_on)
        team.wait_until_alone()
    elif then == "move":
        operations.move_volumes(team, volume["primary"], volume["replica"])
    result = team.run(f"orlop volume check {claim} -n {NAME}")

    if not poll(lambda: reports(team, claim) - earlier_reports, 30, interval=2):
        team.history.fail("Alarm", f"{what} was damaged, but no event says so after {result}")
    replicas.read(team)
    for role in ("primary", "replica"):
        if damage.read(image_of(team, claim, role), block) != content:
            team.history.fail("Data", f"upload {upload} is damaged in the {role} after {result}")


def wait_for_copied_upload(team, claim):
    """Returns the number of an upload that both copies have."""
    uploads = poll(lambda: team.clients.read("/files"), 60)
    listed = now()

    def is_copied():
        replicas.read(team)
        return team.copied[claim] > listed

    if not uploads or not poll(is_copied, replicas.COPY_SECONDS, interval=2):
        team.history.end("Data", f"no upload reaches the replica of {claim}")
    return min(uploads)


def image_of(team, claim, copy):
    """Returns the file of the "primary" or the "replica", by the last `orlop status`."""
    host = team.lab[team.replicas[claim][copy]]
    name = team.cluster.ask(f"get pvc {claim} -n {NAME}")["spec"]["volumeName"]
    folder = "local-volumes/replicas" if copy == "replica" else "local-volumes"
    (image,) = host.path(host.data).glob(f"*/nodes/*/{folder}/{name}.ext4")
    return image


def reports(team, claim):
    """Returns the name and the count of each event about damage to a claim."""
    return {
        (event["metadata"]["name"], event.get("count"))
        for event in team.cluster.ask(f"get events -n {NAME}")["items"]
        if event["involvedObject"]["name"] == claim
        and event["reason"] in ("VolumeDamaged", "VolumeRepaired")
    }
