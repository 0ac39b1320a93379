"""A process of Orlop stops for a time, while its kernel still accepts connections."""

import time

import faults
import lab.faults
from clients import CLIENTS
from lab.simulation import LabError

EXCLUDES = ["hosts"]
WEIGHT = 2
# Seconds for which an agent or a server can stall without a failed request.
HARMLESS_SECONDS = 7


def choose(team, random):
    role = random.choice(["server", "agent", "gateway", "wireguard", "dns"])
    return {**faults.choose_stall(team, random), "role": role}


def precondition(team, host, role, **_):
    if not faults.is_only_fault(team, host):
        return False

    try:
        return bool(lab.faults.pids(team.lab[host], role))
    except LabError:
        return False


def run(team, host, role, seconds):
    reason = f"the {role} process of {host} stalls"
    # A server also forwards the packets between two hosts behind NAT.
    members = team.cluster.members()
    may_be_relay = role == "server" and len(members) - len(team.cluster.public(members)) >= 2

    if role in ("agent", "server") and int(seconds) <= HARMLESS_SECONDS and not may_be_relay:
        team.history.add_problem(reason)
    elif may_be_relay:
        # Nothing restarts a server, and no other relay may exist.
        team.history.allow_outage(CLIENTS, reason, int(seconds) + faults.FAILOVER_SECONDS)
    else:
        team.history.allow_outage(CLIENTS, reason, faults.FAILOVER_SECONDS)

    with lab.faults.stalled(team.lab[host], role):
        time.sleep(int(seconds))
