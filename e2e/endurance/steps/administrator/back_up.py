"""Creates a backup."""

import backups

EXCLUDES = ["backups"]
WEIGHT = 3
precondition = backups.can_begin


def run(team):
    backups.back_up(team)
