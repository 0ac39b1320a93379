"""The steps.

Each file in `steps/WHO/` is one, and its name with dashes is the name of the step in scripts.

A step has:

    run(team, **arguments)           does it, and records what the user may expect
    choose(team, random)             returns its arguments as strings; default: none
    precondition(team, **arguments)  whether it can begin now; default: `team.can_work()`
    EXCLUDES                         two steps do not overlap if they have a word in common here,
                                     or the same `host`
    WEIGHT                           how often it is chosen when it can begin; default: 1
"""

import importlib.util
from pathlib import Path

FOLDER = Path(__file__).resolve().parent / "steps"


class Step:
    """A module of `steps`, with defaults for what it leaves out."""

    def __init__(self, path):
        spec = importlib.util.spec_from_file_location(f"steps.{path.stem}", path)
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)

        self.name = path.stem.replace("_", "-")
        self.who = path.parent.name
        self.summary = " ".join(module.__doc__.partition("\n\n")[0].split())
        self.run = module.run
        self.choose = getattr(module, "choose", lambda team, random: {})
        self.precondition = getattr(module, "precondition", lambda team, **_: team.can_work())
        self.excludes = set(getattr(module, "EXCLUDES", ()))
        self.weight = getattr(module, "WEIGHT", 1)


STEPS = {step.name: step for step in map(Step, sorted(FOLDER.glob("*/*.py")))}


def resolve(team, line):
    """Returns the arguments of a line, with the name of the host that it describes."""
    return {
        key: team.cluster.resolve(value) if key == "host" else value
        for key, value in line.arguments.items()
    }


def can_begin(team, line, running=None):
    """Returns whether the step of a line can begin now, beside that of the line `running`."""
    step = STEPS[line.name]
    arguments = resolve(team, line)
    if None in arguments.values():
        return False

    if running:
        has_same_host = "host" in arguments and arguments["host"] == resolve(team, running).get(
            "host"
        )
        excluded = step.excludes | STEPS[running.name].excludes
        if (
            has_same_host
            or "everything" in excluded
            or step.excludes & STEPS[running.name].excludes
        ):
            return False
    return step.precondition(team, **arguments)
