"""Changes a setting with `orlop backup enable`. A cluster that has flags or no schedule changes
over to it.
"""

import backups
from lab.waiting import poll

EXCLUDES = ["backups"]
WEIGHT = 2
# `schedule` turns the backups of each minute on or off, and `pause` disables backups first.
FLAGS = {"schedule": "", "pause": "", "retention": "--keep-daily 14", "ssh-key": "--new-ssh-key"}
SCHEDULED_BACKUP_SECONDS = 120


def choose(team, random):
    return {"change": random.choice(list(FLAGS))}


def precondition(team, change):
    return backups.can_begin(team) and (change != "pause" or bool(team.recovery_file))


def run(team, change):
    flags = [FLAGS[change]]
    if change == "pause":
        team.run("orlop backup disable")
    if change == "schedule":
        team.has_schedule = not team.has_schedule
    if change == "schedule" or not team.recovery_file:
        flags.append(backups.schedule_flag(team.has_schedule))
    if not team.recovery_file:
        flags.append(backups.REPOSITORY_FLAGS)

    # The retention of these settings may delete backups from before a jump of the clocks.
    team.backups.clear()
    result = backups.back_up(team, lambda: backups.enable(team, " ".join(filter(None, flags))))

    schedule = backups.EVERY_MINUTE if team.has_schedule else backups.NEVER
    if schedule not in result.output or (
        change == "retention" and "--keep-daily=14" not in result.output
    ):
        team.history.fail("Result", f"the settings are not those that were given: {result}")
    if team.has_schedule and change in ("schedule", "pause"):
        earlier = set(backups.listed(team))
        has_run = poll(
            lambda: set(backups.listed(team)) - earlier, SCHEDULED_BACKUP_SECONDS, interval=5
        )
        if not has_run and not team.is_disturbed:
            team.history.fail("Result", f"no scheduled backup follows, although {result}")
