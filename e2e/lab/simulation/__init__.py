"""The parts from which `lab.hosts` and `lab.faults` build hosts. Tests use those two modules."""

import sys
from pathlib import Path

# Programs that run on the machines. They import nothing from the lab, so that they start quickly.
PROGRAMS = Path(__file__).resolve().parent / "programs"


class LabError(Exception):
    """The lab cannot do what was asked."""


def python_program(name: str) -> tuple[str, ...]:
    """Returns the command that runs a Python program of `PROGRAMS`."""
    return (str(Path(sys.executable).resolve()), "-IS", str(PROGRAMS / f"{name}.py"))
