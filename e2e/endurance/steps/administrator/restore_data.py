"""Gives the App the data of the last backup in place. With `interrupt`, presses Ctrl-C, and
repeats the command.
"""

import time

import backups
import releases
from project import NAME

EXCLUDES = ["everything"]
WEIGHT = 4
# Time for the server to notice that the client has gone.
PAUSE_SECONDS = 2


def choose(team, random):
    """Seconds from the end of the checks to Ctrl-C."""
    return {"interrupt": random.choice(["no", "no", "0", "2", "6"])}


def precondition(team, **_):
    # The disks have no room for a further copy of the large database.
    has_room = team.project.size == "small"
    return (
        backups.can_begin(team)
        and has_room
        and bool(team.backups)
        and backups.fits(team, team.backups[-1])
    )


def run(team, interrupt="no"):
    backup = team.backups[-1]
    backups.delete_kept_files(team)
    command = backups.command(team, f"restore-data app/{NAME} -n {NAME} --backup {backup.id}")

    def restore():
        team.insist(lambda: team.read_plan(command, times=backup.times))
        if interrupt == "no":
            return [team.run(command)]
        interrupted = backups.interrupt(team, command, "plan: ", int(interrupt))
        time.sleep(PAUSE_SECONDS)
        return [interrupted, team.run(command)]

    backups.replace_data(team, backup.contents, restore)

    # The restore runs the migrations that the backup lacks.
    if team.releases[-1:] == [team.project]:
        result = team.run(f"orlop rollout status app/{NAME} -n {NAME}")
        releases.check_running(team, team.project, result)
