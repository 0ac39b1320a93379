"""Rotates one of the cluster's keys."""

import operations

EXCLUDES = ["administration"]


def choose(team, random):
    return {"key": random.choice(["ca", "service-account", "encryption", "wireguard"])}


def precondition(team, key):
    return team.can_work() and team.is_complete()


def run(team, key):
    operations.rotate_key(team, key)
