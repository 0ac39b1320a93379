"""CI deploys a preview, and its login is revoked. The preview must expire, leave nothing, and
spare production.
"""

import itertools
import json

from checkers.access import REVOCATION_SECONDS
from lab.waiting import poll
from project import NAME

EXCLUDES = ["everything"]
PULL_REQUESTS = itertools.count(1)
TTL_SECONDS = 10
REMOVAL_SECONDS = 120
PROJECT = {
    "services": {"cache": {"image": "redis:7", "restart": "always", "volumes": ["data:/data"]}},
    "volumes": {"data": {}},
    "x-orlop": {"rollout": {"observation": "1s"}, "replicate": False},
}


def precondition(team):
    # A host with the large database has no room for another volume.
    return team.can_work() and team.is_complete() and team.project.size == "small"


def run(team):
    def pods():
        return {pod["metadata"]["name"] for pod in team.cluster.pods()}

    number = next(PULL_REQUESTS)
    namespace = f"{NAME}-pr-{number}"
    folder = team.scratch / f"checkouts/{namespace}/{NAME}"
    folder.mkdir(parents=True)
    (folder / "compose.yaml").write_text(json.dumps(PROJECT))
    before = pods()

    team.run(f"orlop login ci ci{number} -n {NAME} --previews >/var/lib/preview.kubeconfig")
    as_ci = "KUBECONFIG=/var/lib/preview.kubeconfig orlop"
    team.run(f"{as_ci} deploy -p {NAME} -n {namespace} --ttl 72h", folder=folder)
    volumes = volumes_of(team, namespace)
    if (result := team.attempt(f"{as_ci} get secrets -n {NAME}")).status == 0:
        team.history.fail("Access", f"the login for previews reads production: {result}")

    if team.has_schedule:
        team.history.add_problem("a backup can fail if a volume is deleted meanwhile")
    result = team.run(
        f"{as_ci} deploy -p {NAME} -n {namespace} --ttl {TTL_SECONDS}s --wait=none", folder=folder
    )
    team.run(f"orlop login revoke '{NAME}-pr-*:ci{number}'")
    if not poll(
        lambda: team.attempt(f"{as_ci} get pods -n {namespace}").status != 0, REVOCATION_SECONDS
    ):
        team.history.fail("Access", "the revoked login for previews still reads its namespace")

    if not poll(
        lambda: not remains(team, namespace, volumes), TTL_SECONDS + REMOVAL_SECONDS, interval=3
    ):
        team.history.fail(
            "Growth",
            f"{', '.join(remains(team, namespace, volumes))} stay after the expiry: {result}",
        )
    if started := sorted(pods() - before):
        team.history.fail(
            "Result", f"{', '.join(started)} of production have started because of a preview"
        )


def volumes_of(team, namespace):
    """Returns the names of the volumes of a namespace."""
    volumes = team.cluster.ask("get persistentvolumes")["items"]
    return [
        it["metadata"]["name"] for it in volumes if it["spec"]["claimRef"]["namespace"] == namespace
    ]


def remains(team, namespace, volumes):
    """Returns what is left of a preview that had these volumes: its objects, or else its files."""
    namespaces = [item["metadata"]["name"] for item in team.cluster.ask("get namespaces")["items"]]
    objects = [name for name in namespaces if name == namespace] + volumes_of(team, namespace)
    return objects or [
        f"{host}:{path}"
        for host in team.cluster.running()
        for volume in volumes
        for path in team.network.run(
            host, f"find /var/lib/orlop*/ -maxdepth 5 -name '*{volume}*'"
        ).stdout.split()
    ]
