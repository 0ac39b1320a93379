"""Restarts the server or the agent of a host, as after a change of its settings."""

import faults

EXCLUDES = ["hosts"]
choose = faults.choose_host
precondition = faults.is_only_fault


def run(team, host):
    team.history.add_problem(f"Orlop restarts on {host}")
    team.run(f"{team.ssh(host)} systemctl restart {team.cluster.unit(host)}")
