"""The kernel kills the server or the agent of a host. No request may fail."""

import faults

EXCLUDES = ["hosts"]
choose = faults.choose_host
precondition = faults.is_only_fault


def run(team, host):
    team.history.add_problem(f"Orlop is killed on {host}")
    main_process = f"systemctl show --property MainPID --value {team.cluster.unit(host)}"
    # The process 0 means that systemd is about to start it, as in an upgrade.
    team.network.must(
        host, f'pid=$({main_process}); [ "$pid" = 0 ] || kill -9 "$pid" || [ ! -e "/proc/$pid" ]'
    )
