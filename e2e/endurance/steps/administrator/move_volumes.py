"""Moves all volumes of a host to another one."""

import faults
import operations

EXCLUDES = ["everything"]
choose = faults.choose_host


def precondition(team, host):
    has_data = bool(
        team.cluster.services_with_data(host, team.project)
    ) and not operations.has_host_path(team, host)
    return faults.is_only_fault(team, host) and len(team.cluster.members()) > 1 and has_data


def run(team, host):
    operations.move_volumes(
        team, host, next(name for name in team.cluster.members() if name != host)
    )
