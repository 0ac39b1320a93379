"""Makes a staging copy from the last backup, destroys its data, and deletes it. Production must
notice nothing.
"""

import backups
from project import NAME

EXCLUDES = ["everything"]
WEIGHT = 2
STAGING = "staging"


def precondition(team):
    # The hosts have no room for a second large database.
    return backups.can_begin(team) and bool(team.backups) and team.project.size == "small"


def run(team):
    def pods():
        return {pod["metadata"]["name"] for pod in team.cluster.pods()}

    backup = team.backups[-1]
    before = pods()
    arguments = f"restore-data app/{NAME} -n {NAME} --to-namespace {STAGING} --backup {backup.id}"
    # Not even a plan excuses harm to production, so it is not read.
    result = team.run(backups.command(team, arguments))
    backups.check_copy(team, backup.project, backup.contents, team.run, STAGING, result)

    team.run(f"{backup.project.exec_in('db', STAGING)} psql -U postgres -c 'TRUNCATE rows, jobs'")
    team.run(f"{backup.project.exec_in('web', STAGING)} sh -c 'rm -f /uploads/[0-9]*'")
    if team.has_schedule:
        team.history.add_problem("a backup can fail if an image is deleted meanwhile")
    team.run(f"orlop delete namespace {STAGING} --timeout 2m")

    if started := sorted(pods() - before):
        team.history.fail(
            "Result", f"{', '.join(started)} of production have started since {result}"
        )
