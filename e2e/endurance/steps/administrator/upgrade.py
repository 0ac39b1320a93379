"""Upgrades all hosts to another binary."""

import hashlib
import os

EXCLUDES = ["administration"]
WEIGHT = 2


def precondition(team):
    return team.can_work() and team.is_complete()


def run(team):
    team.history.add_problem("servers and agents restart for an upgrade")
    # Bytes after the end of an executable change only its digest.
    content = team.orlop.read_bytes() + b"next"
    digest = hashlib.sha256(content).hexdigest()
    binary = team.scratch / "binaries" / digest / "orlop"
    binary.parent.mkdir(parents=True)
    binary.write_bytes(content)
    os.chmod(binary, 0o755)

    result = team.run(
        f"orlop upgrade --binary {binary} --backup-dir . --key-file backup.key --timeout 60s"
    )
    team.install_client(binary)

    for host in team.cluster.running():
        installed = team.network.run(host, "sha256sum /usr/local/bin/orlop")
        if installed.status == 0 and not installed.stdout.startswith(digest):
            team.history.fail("Result", f"{host} has the previous binary, although {result}")
