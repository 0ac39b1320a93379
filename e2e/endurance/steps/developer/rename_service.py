"""Renames a service, and its uses in the other services."""

import releases

WEIGHT = 2


def choose(team, random):
    return {
        "service": random.choice(["db", "db", "cache", "web", "worker"]),
        **releases.choose_defect(team, random),
    }


def run(team, service, defect="none"):
    releases.release(team, lambda project: project.incremented("service_renames", service), defect)
