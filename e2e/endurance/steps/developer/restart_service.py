"""Restarts the pods of a service without a database."""
from project import NAME

EXCLUDES = ['everything']


def choose(team, random):
    return {'service': random.choice(['proxy', 'web', 'worker'])}


def run(team, service):
    workload = f'deployment/{team.project.name(service)} -n {NAME}'
    team.run(f'orlop rollout restart {workload}')
    team.run(f'orlop rollout status {workload} --timeout 2m')
