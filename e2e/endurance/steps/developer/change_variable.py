"""Changes a variable of the web service."""

from dataclasses import replace

import releases


def run(team):
    releases.release(team, lambda project: replace(project, greeting=project.greeting + "!"))
