"""Creates a backup."""
import operations

EXCLUDES = ['backups']
WEIGHT = 3


def precondition(team):
    return team.can_work() and team.is_complete() and operations.can_reach_backups(team)


def run(team):
    operations.back_up(team)
