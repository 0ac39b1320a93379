"""Moves all volumes of a host to another one."""
import faults
import operations
from project import NAME

EXCLUDES = ['everything']
choose = faults.choose_host


def precondition(team, host):
    has_data = bool(team.cluster.services_with_data(host, team.project)) and not operations.has_host_path(team, host)
    return faults.is_only_fault(team, host) and len(team.cluster.members()) > 1 and has_data


def run(team, host):
    team.history.add_problem(f'the volumes of {host} are moved')
    target = next(name for name in team.cluster.members() if name != host)
    if claims := operations.claims_on(team, host):
        command = f'orlop volume move {" ".join(claims)} -n {NAME} --to-node {target}'
        team.read_plan(command)
        result = team.run(command)
        if left := operations.claims_on(team, host):
            team.history.fail('Result', f'{", ".join(left)} are still on {host}, although {result}')
