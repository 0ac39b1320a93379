"""Presses Ctrl-C during a deployment, and deploys again."""

import releases


def choose(team, random):
    return {"seconds": random.choice(["0", "1", "4"])}


def run(team, seconds):
    releases.interrupt(team, releases.next_version, int(seconds))
    releases.deploy(team)
