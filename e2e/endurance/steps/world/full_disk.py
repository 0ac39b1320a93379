"""Another program fills the disk of a host, until the team deletes its file."""

import time

import faults
import replicas
from clients import CLIENTS

EXCLUDES = ["hosts"]


def choose(team, random):
    return {**faults.choose_host(team, random), "seconds": random.choice(["5", "30"])}


precondition = faults.is_only_fault


def run(team, host, seconds):
    directory = (
        "/var/lib/orlop" if team.cluster.hosts[host].role == "server" else "/var/lib/orlop-agent"
    )
    file = team.network.must(host, f"realpath {directory}/..").strip() + "/filler"
    replicas.before_fault(team, host)
    # The node evicts its pods, and takes none until there is space again.
    team.history.allow_outage(CLIENTS, f"the disk of {host} is full")

    # `fallocate` fails when it has taken all that is left.
    team.network.run(host, f"fallocate --length 1T {file}")
    time.sleep(int(seconds))
    team.network.must(host, f"rm {file}")
