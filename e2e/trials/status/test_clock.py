"""Problems that take minutes or weeks to appear. The clock of the server is set ahead instead."""

import json
from pathlib import Path

import pytest

from lab import images
from lab.cluster import Namespace
from lab.commands import Argument
from lab.hosts import Host, Labs
from lab.installation import install
from lab.manifests import claim, cron_job, job_spec, manifest, object_list, pod_with_claim, service
from lab.waiting import eventually, wait_until
from trials.status.guide import Status, fields, finding, summary
from trials.storage.backups import Backups, server_flags

DAY = 24 * 3600
AT_MIDNIGHT = "0 0 * * *"
BACKUP_RECORD = "/api/v1/namespaces/kube-system/configmaps/orlop-backups"


@pytest.mark.needs("cc")
def test_clock(labs: Labs, work: Path) -> None:
    """`orlop status` reports what is overdue as the guide says."""
    # A third node would replace the lost copy of the image.
    server, agent = labs.lan(2, clocks=True).hosts
    cluster = install([server], [agent])
    status = Status(server.orlop)
    namespace = cluster.create_namespace()
    create_objects(namespace, agent)

    Backups(cluster, work).create()
    schedule = [*server_flags(work), "--backup-schedule", AT_MIDNIGHT]
    restart(server, *schedule)
    status.shows({"a schedule": [summary("backups", "^schedule")]})

    # A leader without a schedule keeps the record of a schedule that another server has written.
    record = json.dumps(cluster.api.get(BACKUP_RECORD)).replace(server.name, "other")
    assert cluster.api.request("PUT", BACKUP_RECORD, record).status == 200
    restart(server)
    namespace.load_image(images.busybox("shop:1"))

    check_next_month(status, server, agent)

    # The node has the data of the claim, and one of the two copies of the image.
    restart(server, *schedule)
    agent.power_off()
    single_copy = finding("images", "warning", "shop", "^SingleCopy")
    status.shows({"Before that, one copy is a warning": [single_copy]})

    server.set_clock(30 * DAY)
    status.shows(
        {
            "An image has had only one copy for 10 minutes": [
                finding("images", "problem", "shop", "^SingleCopy")
            ],
            "The last scheduled backup has failed or has not read a claim": [
                finding(
                    "backups", "problem", "schedule", "^BackupFailed.*could not back up 1 volume"
                ),
            ],
        }
    )


def restart(server: Host, *flags: Argument) -> None:
    server.stop("server")
    server.start_server("--enable-agent", *flags)
    wait_until(lambda: server.orlop("get", "--raw", "/readyz", check=False).ok, "/readyz passes")


def create_objects(namespace: Namespace, agent: Host) -> None:
    objects = object_list(
        claim("db"),
        pod_with_claim("db", agent.name),
        service("no-address", type="LoadBalancer", loadBalancerClass="example.com/missing"),
        manifest("v1", "ResourceQuota", "no-jobs", {"hard": {"count/jobs.batch": "0"}}),
        cron_job("daily", job_spec("true"), AT_MIDNIGHT),
    )
    namespace.apply(objects)
    namespace.wait_until_running("db")


def check_next_month(status: Status, server: Host, agent: Host) -> None:
    # The agent's certificate is valid for 30 days. A directory keeps it from storing the next.
    obstacle = agent.path(agent.agent_dir / f"nodes/{agent.name}/agent.renewed")
    obstacle.mkdir()
    monthly = server.folder / "monthly.kubeconfig"
    identity = ["--client-name=admin", "--org=system:masters", "--validity-period=720h"]
    monthly.write_text(
        server.orlop("kubeconfig", *identity, "--data-dir", server.server_dir).stdout
    )

    server.set_clock(29 * DAY)
    for attempt in eventually():
        with attempt:
            assert "cannot renew the node's certificate" in agent.log("agent")

    status.shows(
        {
            "A node's certificate expires within 2 days": [
                finding("certificates", "problem", agent.name, "^CertificateNotRenewed")
            ],
            "A CronJob has missed a run": [
                finding("jobs", "problem", "daily", "quota|has not started its run")
            ],
            "A load balancer without an address": [
                finding("services", "problem", "no-address", "^NoExternalAddress")
            ],
            "Two in a row were skipped": [
                finding("backups", "problem", "schedule", "^BackupOverdue")
            ],
        }
    )

    monthly_status = Status(server.orlop, "--kubeconfig", monthly)
    expiring = finding("certificates", "problem", "client", "^CertificateExpiry")
    monthly_status.shows({"The same limit applies to your certificate": [expiring]})

    obstacle.rmdir()
    status.shows({"a renewed certificate": [fields("certificates", findings=[])]})

    server.orlop("delete", "configmap", "orlop-backups", "-n", "kube-system")
    too_old = finding("backups", "warning", "db", "^BackupTooOld")
    status.shows({"So is one whose backup is older than a week": [too_old]})
