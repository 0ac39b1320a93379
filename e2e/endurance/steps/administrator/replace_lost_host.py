"""Gives up the host that is off: restores its volumes with the command that `orlop why` advises, and removes it."""
import backups
import faults
import operations
from checkers import advice

EXCLUDES = ['everything']
WEIGHT = 12
RESTORE = 'orlop backup restore-volumes'


def precondition(team):
    cluster = team.cluster
    if not cluster.down() or not cluster.has_quorum() or operations.has_host_path(team, cluster.down()[0]):
        return False
    has_backup = bool(team.backups) and backups.fits(team, team.backups[-1])
    return (has_backup and backups.is_reachable(team)) or not operations.claims_on(team, cluster.down()[0])


def advised_command(team, host):
    result = team.attempt(f'orlop why node/{host}')
    # A cluster without a schedule does not know the repository.
    text = result.output.replace('--repository LOCATION --key-file FILE', backups.REPOSITORY_FLAGS)
    command = next((command for command in advice.commands(text) if command.startswith(RESTORE)), None)
    if not command:
        team.history.end('Advice', f'{host} is lost with its volumes, but no complete restore is advised: {result}')
    return command


def run(team):
    cluster = team.cluster
    host, = cluster.down()
    if operations.claims_on(team, host):
        # The command takes the newest backup, which has at least the writes of the last one that the test knows.
        team.run_with_plan(advised_command(team, host), times=team.backups[-1].times)
        team.history.end_losses()
    team.run_with_plan(f'orlop node remove {host} --dead')

    cluster.hosts[host].role = None
    cluster.hosts[host].is_retired = True
    cluster.update_dns()
    faults.end_absence(team)
