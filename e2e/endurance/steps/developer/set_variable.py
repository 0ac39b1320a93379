"""Sets a variable in the cluster, may then set one that breaks the release, and removes the
first again.
"""

import variables

EXCLUDES = ["everything"]
precondition = variables.can_change


def choose(team, random):
    return {"defect": random.choice(["none", "crash"])}


def run(team, defect="none"):
    greeting = "costs $5"
    variables.change(team, f"set 'GREETING={greeting}'", greeting)

    if defect != "none":
        team.history.add_problem(f"a variable gives the release the defect {defect}")
        result = variables.attempt(team, f"set DEFECT={defect}")
        if result.ok or result.timed_out:
            team.history.fail(
                "Result", f"a variable gives the release the defect {defect}, but {result}"
            )
        if failing := team.wait_for_clients(20):
            team.history.fail(
                "Uptime", f"{', '.join(sorted(failing))} still fail after the rollback: {result}"
            )
        variables.check_greeting(team, greeting, result)
        variables.check_names(team, ["GREETING"], result)

    variables.change(team, "unset GREETING", team.project.greeting)
