"""Adds a migration that takes some seconds."""

from dataclasses import replace

import releases

WEIGHT = 2


def choose(team, random):
    return {"seconds": random.choice(["1", "15", "25"]), **releases.choose_defect(team, random)}


def run(team, seconds, defect="none"):
    def edit(project):
        return replace(
            releases.next_version(project), migrations=(*project.migrations, int(seconds))
        )

    releases.release(team, edit, defect)
