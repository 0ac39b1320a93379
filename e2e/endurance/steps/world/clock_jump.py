"""Weeks pass at once, on all hosts and laptops. Certificates, tokens and events expire."""

import time

from cluster import LAPTOPS

EXCLUDES = ["administration", "backups"]
WEEK = 7 * 86400
# The documented time in which agents renew what has expired.
RENEWAL_SECONDS = 10


def choose(team, random):
    return {"weeks": random.choice(["1", "3", "5"])}


def run(team, weeks):
    team.history.add_problem("the clocks jump")
    offset = team.notes["clock offset"] = team.notes.get("clock offset", 0) + int(weeks) * WEEK
    for machine in (*team.cluster.hosts, *LAPTOPS):
        team.lab[machine].set_clock(offset)

    # Of a past day, the retention keeps only the last backup.
    if team.recovery_file and team.has_schedule:
        team.backups.clear()
    time.sleep(RENEWAL_SECONDS)
