"""Moves the volumes of a running host, and removes it. Its keys must be useless afterwards."""
import faults
import operations
from checkers import access

EXCLUDES = ['administration', 'hosts']
WEIGHT = 2
choose = faults.choose_host


def precondition(team, host):
    return faults.is_only_fault(team, host) and operations.can_remove(team, host)


def run(team, host):
    identity = access.of_node(team, host)
    operations.remove_host(team, host)
    identity.revoked(f'`orlop node remove {host}`')
