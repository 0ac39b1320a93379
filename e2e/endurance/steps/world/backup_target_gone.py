"""The storage loses the directory of the backups for some minutes. Scheduled backups fail, which
needs an alert.
"""

import backups
from checkers import alarm
from history import now
from lab.waiting import poll
from provider import BACKUP_DIRECTORY, MACHINE

EXCLUDES = ["backups"]
WEIGHT = 2


def precondition(team):
    return backups.can_begin(team) and team.has_schedule


def run(team):
    team.notes["backup_target"] = "is gone"
    team.history.add_problem("the repository of the backups is gone")
    since = now()
    team.network.must(MACHINE, f"mv {BACKUP_DIRECTORY} {BACKUP_DIRECTORY}.unmounted")

    # The next backup begins with the next minute.
    poll(lambda: any(alert["at"] > since for alert in team.provider.alerts), 60)
    alarm.expect_alert(team, since, "backup", "scheduled backups fail")

    # A backup that was under way has created some directories again.
    team.network.must(
        MACHINE, f"rm -rf {BACKUP_DIRECTORY}; mv -T {BACKUP_DIRECTORY}.unmounted {BACKUP_DIRECTORY}"
    )
    del team.notes["backup_target"]
