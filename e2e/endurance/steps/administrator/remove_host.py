"""Moves the volumes of a running host, and removes it. A copy of its keys must be useless
afterwards.
"""

import faults
import operations
from checkers import access

EXCLUDES = ["administration", "hosts"]
WEIGHT = 2


def choose(team, random):
    return {**faults.choose_host(team, random), "keys": random.choice(["copied", "unused"])}


def precondition(team, host, **_):
    return faults.is_only_fault(team, host) and operations.can_remove(team, host)


def run(team, host, keys="unused"):
    identity = access.of_node(team, host) if keys == "copied" else None
    operations.remove_host(team, host)
    if identity:
        identity.revoked(f"`orlop node remove {host}`")
