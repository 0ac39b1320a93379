"""Adds a service that follows a tag, which gets a broken image and then a good one. No other pod
may be replaced.
"""

import itertools
from dataclasses import replace

import releases
from lab.waiting import poll
from project import NAME

EXCLUDES = ["everything"]
WEIGHT = 0.5
TAGS = itertools.count(1)
# The first check of a tag, and a release.
RELEASE_SECONDS = 180


def precondition(team):
    return team.can_work() and team.is_complete() and team.project.format == "compose"


def run(team):
    def others():
        names = {pod["metadata"]["name"] for pod in team.cluster.pods()}
        return {name for name in names if not name.startswith(("tool-", "migrate-"))}

    tag = f"tool:{next(TAGS)}"
    team.provider.move_tag(tag, "nginx:1")
    releases.release(team, lambda project: replace(project, followed=tag))
    before = others()

    # Without a command, Python exits at once.
    team.history.add_problem("a followed tag has a broken image")
    expect_release(team, tag, "python:3", "RolledBack")
    expect_release(team, tag, "redis:7", "Succeeded")
    team.run(f"{team.project.exec_in('tool')} redis-cli --version", is_fatal=False)
    if started := sorted(others() - before):
        team.history.fail(
            "Result", f"only {tag} has changed, but {', '.join(started)} have started"
        )

    releases.release(team, lambda project: replace(project, followed=None))
    team.releases = [team.project]


def expect_release(team, tag, image, phase):
    """Gives a tag another image, and waits until exactly one more revision has ended in a phase."""

    def revisions():
        return team.cluster.ask(f"get app {NAME} -n {NAME}")["status"]["revisions"]

    def later():
        return [revision["phase"] for revision in revisions() if revision["number"] > last]

    last = max(revision["number"] for revision in revisions())
    team.provider.move_tag(tag, image)
    if not poll(lambda: later() == [phase], RELEASE_SECONDS, interval=2):
        team.history.fail(
            "Result",
            f"{tag} has the image of {image}, but the new revisions are {later()}, not {phase}",
        )
