"""Breaks a service by hand, waits for the alert, and runs the command that it advises."""
import releases
from checkers import advice, alarm
from history import now, wait_until
from project import NAME, NEEDED_BY

EXCLUDES = ['everything']
WEIGHT = 2
# The service, and the command that breaks it.
MISTAKES = {
    'wrong-image': ('worker', "orlop set image deployment/{} '*=python:missing'"),
    'large-request': ('worker', 'orlop set resources deployment/{} --requests memory=100Gi'),
    'wrong-selector': ('proxy', """orlop patch service/{} -p '{{"spec": {{"selector": {{"tier": "front"}}}}}}'"""),
}


def choose(team, random):
    return {'mistake': random.choice(list(MISTAKES))}


def precondition(team, mistake):
    return team.can_work() and team.is_complete()


def run(team, mistake):
    service, command = MISTAKES[mistake]
    name = team.project.name(service)
    team.history.add_problem(f'{name} was broken by hand')
    team.history.allow_outage(NEEDED_BY.get(service, ()), f'{name} was broken by hand')
    since = now()
    team.run(f'{command.format(name)} -n {NAME}')

    alert = alarm.expect_alert(team, since, rf'/{name}\b', f'{name} is broken ({mistake})')
    followed = alert and advice.follow(team, alert['text'])
    if not followed:
        team.history.end('Advice', f'no alert has a command that mends {name} ({mistake})')
    if not wait_until(lambda: team.cluster.ask(f'why app/{NAME} -n {NAME}')['verdict'] != 'Broken', 90, interval=3):
        team.history.end('Advice', f'the App is still broken after `{followed}`, which was advised by: {alert["text"]}')

    # The fix has changed the object, and only a change of the project would overwrite that.
    releases.deploy(team, releases.next_version)
