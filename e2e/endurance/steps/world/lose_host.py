"""A host loses power and stays off, until it returns or is replaced. Its replicas may have
fallen behind before.
"""

import time

import faults

EXCLUDES = ["everything"]
WEIGHT = 2
# Keeps a host from sending blocks to its replicas, for a minute at most.
BLOCK_COPIES = """
table inet stalled {
    set ports { type inet_service; flags timeout; }
    chain output { type filter hook output priority 0; tcp dport @ports drop; }
}
add element inet stalled ports { 10251 timeout 60s }
"""


def choose(team, random):
    """`behind` has the seconds for which the copies fail before the host does."""
    is_behind = team.project.replicas == "manual" and random.random() < 0.4
    return {**faults.choose_host(team, random), **({"behind": "10"} if is_behind else {})}


def precondition(team, host, behind="0"):
    # A replica that is behind does not take over automatically.
    return faults.is_only_fault(team, host) and (behind == "0" or team.project.replicas == "manual")


def run(team, host, behind="0"):
    if int(behind):
        team.network.must(host, "nft -f -", stdin=BLOCK_COPIES)
        time.sleep(int(behind))
    faults.switch_off(team, host)
