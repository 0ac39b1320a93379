"""A host loses power and stays off, until it returns or is replaced."""
import faults

EXCLUDES = ['everything']
WEIGHT = 2
choose = faults.choose_host
precondition = faults.is_only_fault


def run(team, host):
    faults.switch_off(team, host)
