"""Changes the number of replicas of the web service."""

from dataclasses import replace

import releases


def choose(team, random):
    return {"replicas": random.choice(["1", "2", "3"])}


def precondition(team, replicas):
    return team.can_work() and team.project.web_replicas != int(replicas)


def run(team, replicas):
    releases.release(team, lambda project: replace(project, web_replicas=int(replicas)))
