"""How developers release a change, and what they may expect of `orlop deploy`."""

import itertools
import json
import time
from dataclasses import replace

from lab.waiting import poll
from project import NAME
from provider import SITE
from team import RECOVERY_SECONDS

DEFECTS = ("crash", "hang", "errors")
CHECKOUTS = itertools.count(1)


def possible_defects(team):
    """The manifests have the default deadline of five minutes, which is too long for a step."""
    return DEFECTS if team.project.format == "compose" else ("crash", "errors")


def choose_defect(team, random):
    """Returns the arguments that give some releases a defect besides their change."""
    return {"defect": random.choice(possible_defects(team))} if random.random() < 0.25 else {}


def command(project):
    """Returns the command that deploys a project from its folder."""
    if project.format == "compose":
        return "orlop deploy"
    return f"orlop deploy -f . --name {NAME} --host {project.name('proxy')}={SITE}"


def needs_confirmation(plan):
    """Checkouts have no Git repository, so many renamed services make the project look like
    another one.
    """
    causes = "another project", "Pod Security level"
    return bool(plan["dataLoss"]) or any(
        cause in warning for cause in causes for warning in plan["warnings"]
    )


def start(team, edit):
    """Deploys `edit(team.project)` from a new checkout. Returns that project and the process.

    The next developer can pull and deploy as soon as this rollout has begun.
    """
    with team.project_lock:
        before = team.project
        project = edit(before)
        folder = team.scratch / f"checkouts/{next(CHECKOUTS)}/{NAME}"
        project.write(folder)
        # A commit that cannot work is reverted before anybody else pulls it.
        if project.defect == "none" and not project.build_memory:
            team.project = project

        # A careful developer does not deploy without the plan.
        def read_plan():
            result = team.read_plan(command(project), before, project, folder=folder)
            return result.status == 0 and json.loads(result.stdout)

        plan = poll(read_plan, RECOVERY_SECONDS if team.is_disturbed else 0, interval=3)
        process = team.start(
            command(project) + (" --yes" if plan and needs_confirmation(plan) else ""), folder
        )
        poll(
            lambda: not process.is_running or "rolling out" in process.output,
            240,
            interval=0.1,
        )
        return project, process


def attempt(team, edit):
    """Deploys `edit(team.project)`, and checks what an exit status of 0 claims.

    Returns the result.
    """
    project, process = start(team, edit)
    result = team.finish(process)
    if result.status == 0 and project.defect == "none":
        check_running(team, project, result)
        team.releases = [project] if team.is_disturbed else [*team.releases, project]
    return result


def check_running(team, project, result):
    """Checks that the site serves a project, after a command has said so, unless another step
    may have changed it.
    """
    if team.is_disturbed:
        return

    migrations = team.clients.read("/migrations") or []
    expected = {
        "code": {"version": project.version, "greeting": project.greeting},
        "PostgreSQL": project.postgres,
        "the last migration": True,
    }
    actual = {
        "code": team.clients.read("/"),
        "PostgreSQL": team.clients.read("/database"),
        "the last migration": any(
            row[0] == len(project.migrations) + 1 and row[2] for row in migrations
        ),
    }
    for part, value in expected.items():
        if actual[part] != value and not team.is_disturbed:
            team.history.fail(
                "Result",
                f"{part} is not deployed ({actual[part]} instead of {value}), but {result}",
            )


def deploy(team, edit=lambda project: project):
    """Commits a change, and deploys it.

    That must succeed, at the latest when no other step is in its way.
    """
    edits = iter([edit, lambda project: project])
    return team.insist(lambda: attempt(team, next(edits)))


def release(team, edit, defect="none"):
    """Releases a change.

    If the release has a defect, it must fail and be rolled back; then the mended one follows.
    """
    if defect != "none":
        release_defect(team, edit, defect)
    return deploy(team, edit)


def release_defect(team, edit, defect):
    """Releases a change together with a defect, and checks that the site is as before."""
    team.history.add_problem(f"a release has the defect {defect}")
    if defect == "errors":
        team.allow_downtime("the release answers with errors until it is rolled back")

    result = attempt(team, lambda project: replace(edit(project), defect=defect))
    if team.is_disturbed:
        return
    if result.ok or result.timed_out:
        team.history.fail("Result", f"a release has the defect {defect}, but {result}")
    elif (failing := team.wait_for_clients(20)) and not team.is_disturbed:
        team.history.fail(
            "Uptime", f"{', '.join(sorted(failing))} still fail after the rollback: {result}"
        )


def next_version(project):
    """Returns a project with changed code."""
    return replace(project, version=project.version + 1)


def interrupt(team, edit, seconds):
    """Deploys a change, and presses Ctrl-C some seconds after its rollout has begun."""
    project, process = start(team, edit)
    time.sleep(seconds)
    team.history.log("Ctrl-C")
    process.interrupt()
    result = team.finish(process, 20)
    if result.timed_out:
        team.history.fail("Result", f"after Ctrl-C, {result}")
    elif result.status == 0:
        check_running(team, project, result)
