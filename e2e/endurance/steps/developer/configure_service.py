"""Changes a setting of the database, the cache or the proxy."""

import releases

WEIGHT = 2


def choose(team, random):
    return {
        "service": random.choice(["db", "cache", "proxy"]),
        **releases.choose_defect(team, random),
    }


def run(team, service, defect="none"):
    releases.release(team, lambda project: project.incremented("settings", service), defect)
