"""Turns off the spare host with the restored copy."""

from provider import SPARE

WEIGHT = 0.5


def precondition(team):
    return "restored copy" in team.invariants


def run(team):
    team.invariants.pop("restored copy")()
    team.lab[SPARE].power_off()
