"""How the world breaks hosts, and what `docs/promises.md` allows meanwhile."""

import time

import replicas
from checkers import alarm
from clients import CLIENTS
from history import TIMEOUT_FACTOR, now
from lab.hosts import Host

# Time in which any request may fail after a host has failed or returned.
FAILOVER_SECONDS = 15
# The same if the host had all pods of a stateless service, which start again elsewhere.
REPLACEMENT_SECONDS = 60
# The same if its volumes fail over automatically: the documented time, and more because three runs
# share two processors.
AUTOMATIC_FAILOVER_SECONDS = 90 + 30


def choose_host(team, random):
    """Returns the argument that names a member."""
    return {"host": random.choice(team.cluster.members())}


def choose_time(team, random):
    """Returns the arguments for a host that is gone for a moment, or long enough for its pods to
    be replaced.
    """
    return {**choose_host(team, random), "seconds": str(random.choice([0, 5, 25]))}


def choose_stall(team, random):
    """Returns the arguments for a host that is slow for a moment, or beyond its timeouts."""
    return {**choose_host(team, random), "seconds": random.choice(["3", "7", "15", "60"])}


def is_only_fault(team, host, **_):
    """The precondition of most faults: this host runs, and so do all others."""
    return team.is_complete() and host in team.cluster.running()


def lose(team, host, reason, is_long=False):
    """Records that a host is about to fail.

    Returns the periods of the outage and the problem that this causes.
    """
    cluster = team.cluster
    replicas.before_fault(team, host, is_long)
    has_all_proxies = cluster.placement["proxy"] == {host} or team.is_disturbed
    team.history.allow_outage(
        CLIENTS, reason, REPLACEMENT_SECONDS if has_all_proxies else FAILOVER_SECONDS
    )

    # A step at the same time may just be moving pods to this host.
    clients = CLIENTS if team.is_disturbed else cluster.clients_that_need(host)
    cluster.hosts[host].is_up = False
    return team.history.allow_outage(clients, reason), team.history.add_problem(reason)


def regain(team, host):
    """Records that a host is about to return."""
    team.history.allow_outage(CLIENTS, f"{host} returns", FAILOVER_SECONDS)
    team.cluster.hosts[host].is_up = True


def disconnect(host: Host):
    host.set_link(up=False)


def connect(host: Host):
    host.set_link(up=True)


def interrupt(team, host, reason, stop, seconds, start):
    """Takes a host away with `stop`, and brings it back with `start`. Both take a `Host`."""
    lose(team, host, reason)
    stop(team.lab[host])
    team.faults[host].end = now()
    team.history.allow_outage(CLIENTS, f"{host} is gone", FAILOVER_SECONDS)
    time.sleep(int(seconds))

    regain(team, host)
    start(team.lab[host])


def switch_off(team, host):
    """Cuts the power of a host until `end_absence`."""
    take_away(team, host, f"{host} has lost power", Host.power_off)


def take_away(team, host, reason, stop):
    """Takes a host away until `end_absence`, with the function `stop`, which takes a `Host`.

    If the cluster has a quorum without it, it must send an alert, and make the failovers that it
    has shown as automatic.
    """
    outage, problem = team.notes["absence"] = lose(team, host, reason, is_long=True)
    outage.is_lasting = problem.is_lasting = True
    automatic = [
        claim for claim in replicas.usable(team, host) if team.replicas[claim]["isAutomatic"]
    ]

    since = now()
    stop(team.lab[host])
    team.faults[host].end = now()
    if not team.cluster.has_quorum():
        return

    if automatic and has_all_data(team, host, automatic):
        outage.is_lasting = False
        outage.end = now() + AUTOMATIC_FAILOVER_SECONDS * TIMEOUT_FACTOR
    alarm.expect_alert(team, since, rf"node/{host}\b", reason)
    if automatic:
        replicas.wait_for_failover(team, host, automatic, AUTOMATIC_FAILOVER_SECONDS)


def has_all_data(team, host, claims):
    """Returns whether these claims have all files that the services have on a host."""
    services = team.cluster.services_with_data(host, team.project)
    return all(team.project.claims().get(service) in claims for service in services)


def end_outage(team):
    """Lets the outage of a host that stays off end with the next recovery, because its volumes
    have moved.
    """
    outage, _ = team.notes["absence"]
    outage.is_lasting = False


def end_absence(team):
    """Lets the periods of a host that was off end with the next recovery."""
    for period in team.notes.pop("absence"):
        period.is_lasting = False
