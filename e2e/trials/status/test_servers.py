"""A control plane grows to three servers. One gets a slow link and a full disk; two lose power."""

import os
import shutil
import signal

import pytest

from lab import faults
from lab.hosts import Host, Labs
from trials.status.guide import Status, finding, summary


@pytest.mark.needs("mkfs.ext4", "tc")
def test_servers(labs: Labs) -> None:
    """`orlop status` reports servers and components as the guide says."""
    # The disks are small, because the test fills a disk.
    first, second, third = labs.lan(disk_mib=400).hosts
    status = Status(first.orlop, "--request-timeout", "4s")
    first.start_server("--disable-scheduler")
    status.shows(
        {
            "There is no node": [finding("nodes", "problem", "nodes", "^NoNodes")],
            "The Lease of the scheduler or the controllers has no holder": [
                finding("components", "problem", "scheduler", "has no holder")
            ],
        }
    )

    # The Lease of this scheduler expires during the next steps.
    start_scheduler(first)
    status.shows({"a separate process runs": [summary("components", "^scheduler runs on")]})
    first.stop("scheduler", signal.SIGKILL)

    check_joins(status, first, second, third)
    check_weak_server(status, first, third)
    expired = finding("components", "problem", "scheduler", "last renewed the Lease")
    status.shows({"A separate process has stopped renewing it": [expired]})

    check_power_cuts(status, second, third)


def start_scheduler(server: Host) -> None:
    flags = ["--client-name=system:kube-scheduler", f"--data-dir={server.server_dir}"]
    kubeconfig = server.folder / "scheduler.kubeconfig"
    kubeconfig.write_text(server.orlop("kubeconfig", *flags).stdout)
    server.spawn("scheduler", "orlop", "kube-scheduler", "--kubeconfig", kubeconfig)


def write_megabytes(server: Host, name: str) -> None:
    """Writes so much to the store that its transfer takes 20 seconds at 1 Mbit/s."""
    value = server.folder / "value"
    for number in range(4):
        value.write_bytes(os.urandom(700_000))
        server.orlop("create", "configmap", f"{name}-{number}", "--from-file", value)


def check_joins(status: Status, first: Host, second: Host, third: Host) -> None:
    write_megabytes(first, "before")
    with faults.narrow_downlink(second, megabits=1):
        second.start("server", "--disable-scheduler", *first.join_flags("--for-server"))
        learner = finding("servers", "progressing", second.name, "^Learner")
        status.shows({"A learner is progressing": [learner]})

    two_voters = finding("servers", "warning", "servers", "^TwoVoters")
    status.shows({"Two servers are a warning": [two_voters]})

    third.start("server", "--disable-scheduler", *first.join_flags("--for-server"))
    status.shows({"three servers": [summary("servers", "^3 of 3 reachable.*tolerates 1 failure")]})


def check_weak_server(status: Status, leader: Host, weak: Host) -> None:
    with faults.narrow_downlink(weak, megabits=1):
        write_megabytes(leader, "after")
        lagging = finding("servers", "problem", weak.name, "^Lagging")
        status.shows({"A server lags behind the others": [lagging]})

    free_mib = shutil.disk_usage(weak.path(weak.data)).free >> 20
    weak.run("fallocate", "-l", f"{free_mib - 50}M", weak.data / "filler")
    disk_full = finding("servers", "problem", weak.name, "^DiskFull")
    status.shows({"Less than 64 MiB are available on the disk of its store": [disk_full]})


def check_power_cuts(status: Status, second: Host, third: Host) -> None:
    third.power_off()
    unreachable = finding("servers", "problem", third.name, "^Unreachable")
    status.shows({"A server does not answer": [unreachable]})

    second.power_off()
    status.shows(
        {
            "No quorum": [
                finding("servers", "problem", "servers", "^NoQuorum"),
                finding("jobs", "unknown", "", "^NoQuorum"),
            ],
            "A check of `/readyz` fails": [finding("apiServer", "problem", "", "^NotReady.*store")],
        }
    )
