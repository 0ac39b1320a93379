"""A colleague deploys with an own `.env`. That needs a confirmation, and has no effect once the
cluster has the value.
"""

import variables

EXCLUDES = ["everything"]
precondition = variables.can_change


def run(team):
    folder = team.scratch / "checkouts/with-env-file/shop"
    team.project.write(folder)
    (folder / ".env").write_text("GREETING=debug\n")

    result = team.attempt("orlop deploy", folder=folder)
    if result.status == 0 or "GREETING" not in result.output:
        team.history.fail(
            "Result", f"a colleague's .env changes GREETING without a question about it: {result}"
        )
    variables.check_greeting(team, team.project.greeting, result)

    variables.change(team, "set GREETING=agreed", "agreed")
    result = team.run("orlop deploy", folder=folder)
    if "GREETING is ignored" not in result.output:
        team.history.fail(
            "Result",
            f"the cluster has GREETING, but nothing says that the local one is ignored: {result}",
        )
    variables.check_greeting(team, "agreed", result)

    # Otherwise the colleague's file would have the local value that follows the one in the cluster.
    (folder / ".env").unlink()
    team.run("orlop deploy", folder=folder)
    variables.change(team, "unset GREETING", team.project.greeting)
