"""Two developers deploy the same commit at the same moment. At least one must succeed."""

import releases

EXCLUDES = ["everything"]


def run(team):
    folder = team.scratch / "checkouts/colleague/shop"
    project = releases.next_version(team.project)
    project.write(folder)
    other = team.start(releases.command(project), folder)

    results = [releases.attempt(team, lambda _: project), team.finish(other)]
    if all(result.status != 0 for result in results):
        team.history.fail(
            "Result", "both of two equal deployments fail: " + "\n".join(map(str, results))
        )
    releases.deploy(team)
