"""Restores a backup on a spare host to see whether it works. The copy runs until the next `end-restore-test`."""
import json

import operations
from history import wait_until
from provider import SPARE
from team import BACKUP_FLAGS

EXCLUDES = ['backups']
WEIGHT = 2


def choose(team, random):
    """Some administrators forget `--test`."""
    return {'test': random.choice(['yes', 'yes', 'no'])}


def precondition(team, **_):
    is_free = 'restored copy' not in team.invariants and SPARE not in team.notes
    return team.can_work() and team.is_complete() and operations.can_reach_backups(team) and is_free


def run(team, test='yes'):
    if not team.backups and not team.has_schedule:
        operations.back_up(team)
    team.notes[SPARE] = 'is used'
    team.cluster.prepare(SPARE)
    team.cluster.configure(SPARE, False, team.backup_key)
    team.network.lab('install', SPARE, team.orlop)

    team.notes['copy is a test'] = test == 'yes'
    flag = '--test ' if test == 'yes' else ''
    team.run(f'{team.ssh(SPARE)} orlop backup restore {flag}{BACKUP_FLAGS}')
    team.network.lab('start', SPARE, 'server', 'orlop', 'server')
    if not wait_until(lambda: team.network.run(SPARE, 'orlop get app --all-namespaces').status == 0, 60, interval=2):
        team.history.fail('Result', 'the restored server does not start: ' + team.network.lab('log', SPARE, 'server'))
    team.invariants['restored copy'] = lambda: check_nodes(team)


def check_nodes(team):
    """A node that obeys the copy stops its pods and deletes its volumes when somebody tidies up there."""
    result = team.network.run(SPARE, 'orlop get --raw /orlop/v1/heartbeats')
    if result.status == 0:
        senders = [heartbeat['node'] for heartbeat in json.loads(result.stdout)['items']]
        if taken := [name for name in senders if name != SPARE]:
            team.history.end('Data', f'the restored copy on the spare host has taken the nodes {", ".join(taken)}')
