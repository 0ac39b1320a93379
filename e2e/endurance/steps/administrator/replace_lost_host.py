"""Gives up the host that is off: uses replicas or backups of its volumes, as `orlop why`
advises, and removes it.
"""

import backups
import operations
import replicas
from checkers import advice

EXCLUDES = ["everything"]
WEIGHT = 12
RESTORE = "orlop backup restore-volumes"


def precondition(team):
    cluster = team.cluster
    if (
        not cluster.down()
        or not cluster.has_quorum()
        or operations.has_host_path(team, cluster.down()[0])
    ):
        return False
    has_backup = bool(team.backups) and backups.fits(team, team.backups[-1])
    return (has_backup and backups.is_reachable(team)) or not unreplicated(team, cluster.down()[0])


def unreplicated(team, host):
    return [
        claim for claim in team.cluster.claims_on(host) if claim not in replicas.usable(team, host)
    ]


def advised_command(team, host):
    result = team.attempt(f"orlop why node/{host}")
    # A cluster without a schedule does not know the repository.
    text = result.output.replace("--repository LOCATION --key-file FILE", backups.REPOSITORY_FLAGS)
    command = next(
        (command for command in advice.commands(text) if command.startswith(RESTORE)), None
    )
    if not command:
        team.history.end(
            "Advice",
            f"{host} is lost with its volumes, but no complete restore is advised: {result}",
        )
    return command


def run(team):
    cluster = team.cluster
    (host,) = cluster.down()
    if replicas.usable(team, host):
        replicas.fail_over(team, host, unreplicated(team, host))
    if cluster.claims_on(host):
        # The command takes the newest backup, which has at least the writes of the last one that
        # the test knows.
        team.run_with_plan(advised_command(team, host), times=team.backups[-1].times)
        team.history.end_losses()
    team.run_with_plan(f"orlop node remove {host} --dead")
    operations.give_up_host(team, host)
