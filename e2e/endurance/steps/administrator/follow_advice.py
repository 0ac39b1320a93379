"""Breaks a service by hand, waits for the alert, and runs the command that it advises."""

from checkers import advice, alarm
from history import now
from lab.waiting import poll
from project import NAME, NEEDED_BY

EXCLUDES = ["everything"]
WEIGHT = 2
# The object, and the arguments that break it.
MISTAKES = {
    "wrong-image": ("deployment/worker", "set image {} '*=python:missing'"),
    "large-request": ("deployment/worker", "set resources {} --requests memory=100Gi"),
    "wrong-selector": (
        "service/proxy",
        """patch {} -p '{{"spec": {{"selector": {{"tier": "front"}}}}}}'""",
    ),
}


def choose(team, random):
    return {"mistake": random.choice(list(MISTAKES))}


def precondition(team, mistake):
    return team.can_work() and team.is_complete()


def run(team, mistake):
    target, change = MISTAKES[mistake]
    kind, service = target.split("/")
    name = team.project.name(service)
    target = f"{kind}/{name} -n {NAME}"
    team.history.add_problem(f"{name} was broken by hand")
    team.history.allow_outage(NEEDED_BY.get(service, ()), f"{name} was broken by hand")

    # `replace` refuses an object with an outdated version.
    team.run(f"orlop get {target} -o yaml | grep -v '^  resourceVersion:' >before.yaml")
    since = now()
    team.run(f"orlop {change.format(target)}")

    alert = alarm.expect_alert(team, since, rf"/{name}\b", f"{name} is broken ({mistake})")
    followed = alert and advice.follow(team, alert["text"])
    if (
        followed
        and "Fix (a guess)" not in alert["text"]
        and not poll(
            lambda: team.cluster.ask(f"why {target}")["verdict"] != "Broken", 60, interval=3
        )
    ):
        team.history.fail(
            "Advice", f"`{followed}` has not helped\nIt was advised by: {alert['text']}"
        )
    team.run("orlop replace -f before.yaml")
