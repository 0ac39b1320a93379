"""Uses the files again that a restore in place has kept, or deletes them, with the command that
it has printed.
"""

import backups
from project import HAS_DATA_OF, NEEDED_BY

EXCLUDES = ["everything"]
WEIGHT = 6


def choose(team, random):
    return {"action": random.choice(["use", "use", "delete"])}


def precondition(team, action):
    if not (team.can_work() and team.is_complete() and backups.has_kept_files(team)):
        return False
    fits = backups.fits(team, team.kept) and team.kept.project.migrations == team.project.migrations
    return fits or action == "delete"


def run(team, action):
    if action == "delete":
        return backups.delete_kept_files(team)

    # The command has no plan. It concerns the claims that it names, and `replace_data` knows what
    # they must have.
    kept = team.kept
    for word in kept.command.split():
        reason = f"{word} gets its kept file"
        team.history.allow_outage(team.clients_of({"name": word}, NEEDED_BY, []), reason)
        team.history.allow_loss(team.clients_of({"name": word}, HAS_DATA_OF, []), reason)
    backups.replace_data(team, kept.contents, lambda: [team.run(kept.command)])

    # They can lack writes that are older than they are, and have just come back.
    team.backups.clear()
