"""Makes a node a server with `orlop node add`. It keeps its volumes and replicas."""

import faults
import operations
from history import TIMEOUT_FACTOR

EXCLUDES = ["everything"]
WEIGHT = 2
choose = faults.choose_host


def precondition(team, host):
    return faults.is_only_fault(team, host) and team.cluster.hosts[host].role == "node"


def run(team, host):
    cluster = team.cluster
    team.history.add_problem(f"{host} becomes a server")
    # Its gateway stops too.
    cluster.update_dns(without=host)

    # The drain of `node add` refuses pods with an emptyDir. A node that was drained by hand stays
    # cordoned.
    operations.allow_eviction(team, host)
    team.run(f"orlop drain {host} --ignore-daemonsets --delete-emptydir-data --timeout 2m")
    cluster.write_settings(host, team.has_backup_flags)
    team.run(
        f"orlop node add root@{team.network.public[host]} --server --timeout {60 * TIMEOUT_FACTOR}s"
    )
    cluster.hosts[host].role = "server"
    team.run(f"orlop uncordon {host}")

    team.wait_until_alone()
    cluster.update_dns()
