"""Stops the worker, and starts it again with `start` or `restart`. No other pod may be replaced."""

from project import NAME

EXCLUDES = ["everything"]


def choose(team, random):
    return {"then": random.choice(["start", "restart"])}


def precondition(team, then):
    return team.can_work() and team.is_complete() and team.releases[-1:] == [team.project]


def run(team, then):
    def pods():
        return {pod["metadata"]["name"] for pod in team.cluster.pods()}

    worker = team.project.name("worker")
    before = pods()
    team.run(f"orlop compose -p {NAME} stop {worker}")
    result = team.run(f"orlop compose -p {NAME} {then} {worker}")
    team.run(f"orlop rollout status app/{NAME} -n {NAME}")

    others = sorted(name for name in pods() - before if not name.startswith(f"{worker}-"))
    if others and not team.is_disturbed:
        team.history.fail(
            "Result", f"only {worker} was named, but {', '.join(others)} started: {result}"
        )
