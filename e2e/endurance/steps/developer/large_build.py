"""Deploys code whose build needs more memory than a host has. The build may fail, but nothing
else.
"""

from dataclasses import replace

import releases

WEIGHT = 3


def run(team):
    team.history.add_problem("a build needs more memory than its host has")
    most = max(int(host.memory) for host in team.cluster.hosts.values())

    def edit(project):
        return replace(releases.next_version(project), build_memory=most)

    result = releases.attempt(team, edit)
    if result.timed_out:
        team.history.fail("Result", str(result))

    # A build of another step could take the memory that the next one needs.
    team.wait_until_alone()
    releases.deploy(team, releases.next_version)
