"""Restarts the pods of a service without a database."""

from project import NAME, NEEDED_BY

EXCLUDES = ["everything"]


def choose(team, random):
    return {"service": random.choice(["proxy", "web", "worker"])}


def run(team, service):
    if service == "web" and team.project.order == "default":
        team.history.allow_outage(
            NEEDED_BY["web"], "its strategy is Recreate, and nginx connects to it directly"
        )

    workload = f"deployment/{team.project.name(service)} -n {NAME}"
    team.run(f"orlop rollout restart {workload}")
    team.run(f"orlop rollout status {workload} --timeout 2m")
