"""Finds the shortest script that breaks the same promise in the same way."""

import re
from dataclasses import replace

from catalog import STEPS
from script import SETUP, Line, Script


def kind(promise, text):
    """Returns what two runs of one failure have in common: the promise, the first words, and the
    last step.
    """
    words = re.sub(r"[\d.:]+", "", text.splitlines()[0]).split()
    return promise, words[:5], [word for word in words if word in STEPS][-1:]


def simpler(script):
    """Yields scripts with one simplification each, the largest first. The last step stays."""
    lines = script.lines
    steps = [index for index, line in enumerate(lines) if line.name not in SETUP]
    hosts = [index for index, line in enumerate(lines) if line.name == "host"]

    def without(indexes):
        return Script(
            [line for index, line in enumerate(lines) if index not in indexes], script.headers
        )

    def changed(index, line):
        return Script([*lines[:index], line, *lines[index + 1 :]], script.headers)

    size = len(steps) - 1
    while size > 0:
        for start in range(0, len(steps) - 1, size):
            yield without(steps[start : min(start + size, len(steps) - 1)])
        size //= 2

    if len(hosts) > 1:
        yield without(hosts[1:])
    if len(hosts) > 2:
        yield without(hosts[-1:])
    for index in steps:
        if lines[index].delay is not None:
            yield changed(index, replace(lines[index], delay=None))
        if "defect" in lines[index].arguments:
            arguments = {
                key: value for key, value in lines[index].arguments.items() if key != "defect"
            }
            yield changed(index, Line(lines[index].name, arguments, lines[index].delay))


def shorten(script, first_failing):
    """Returns a script that no simplification keeps failing.

    `first_failing(scripts)` returns the first of some scripts that fails as the original does, or
    None.
    """
    while shorter := first_failing(list(simpler(script))):
        script = shorter
    return script
