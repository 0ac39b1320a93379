"""A host gets another public address. The team changes the DNS, and the kubeconfig if it knows
no other server.
"""

import faults
import operations
from cluster import BEHIND_NAT
from lab.waiting import poll

EXCLUDES = ["everything"]
choose = faults.choose_host


def precondition(team, host):
    # If nobody else knows the way, the other hosts need the new address from an administrator.
    is_found = len(team.cluster.members()) == 1 or operations.other_server(team, host)
    return faults.is_only_fault(team, host) and bool(is_found)


def addresses(cluster, host):
    return [entry["address"] for entry in cluster.ask(f"get node {host}")["status"]["addresses"]]


def run(team, host):
    cluster = team.cluster
    machine = team.lab[host]
    is_behind_nat = cluster.kind_of_network(host) in BEHIND_NAT
    faults.lose(team, host, f"{host} gets another address")
    team.lab.renumber(machine.router.name if is_behind_nat else host)
    if is_behind_nat:
        machine.forward_ssh()

    faults.regain(team, host)
    cluster.update_dns()
    # Orlop restarts when it notices another address, so the host can seem to have recovered before
    # that.
    poll(lambda: machine.address in addresses(cluster, host), 30)
    team.wait_until_alone()
    if host == cluster.entry and not operations.other_server(team, host):
        operations.use_server(team, host)
