"""Workloads, Jobs and Services in each state that the guide names, side by side."""

import pytest

from lab.api import Object
from lab.cluster import Namespace
from lab.manifests import (
    SLEEP,
    cron_job,
    deployment,
    job_spec,
    manifest,
    object_list,
    pod_spec,
    service,
)
from lab.waiting import scaled
from trials.status.guide import Check, Status, finding, no_finding

SCRATCH = {"volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}]}
SCRATCH_VOLUMES = [{"name": "scratch", "emptyDir": {}}]
CRASH_ONCE = "[ -e /scratch/crashed ] && exec sleep 1000; touch /scratch/crashed; exit 1"
MISSING_CONFIG = {"envFrom": [{"configMapRef": {"name": "missing"}}]}
SLOW_START = {"readinessProbe": {"tcpSocket": {"port": 8080}, "initialDelaySeconds": 500}}
READY_UNTIL_SICK = {
    "readinessProbe": {"exec": {"command": ["test", "!", "-e", "/tmp/sick"]}, "periodSeconds": 1}
}
# The name of a pod begins with the name of its Job.
FIRST_RUN_FAILS = "case $HOSTNAME in first-*) exit 1;; esac"

OBJECTS = object_list(
    deployment("crashes", pod_spec("exit 1")),
    deployment("not-created", pod_spec(serviceAccountName="missing")),
    deployment("not-scheduled", pod_spec(nodeSelector={"disk": "missing"})),
    deployment("not-pulled", pod_spec(container={"image": "127.0.0.1:1/missing:1"})),
    deployment("not-set-up", pod_spec(container=MISSING_CONFIG)),
    deployment("unready", pod_spec(SLEEP, READY_UNTIL_SICK)),
    # These two differ only in their deadline.
    deployment("late", pod_spec(container=SLOW_START), progressDeadlineSeconds=2),
    deployment("starts", pod_spec(container=SLOW_START)),
    deployment("restarted", pod_spec(CRASH_ONCE, SCRATCH, volumes=SCRATCH_VOLUMES)),
    deployment("stopped", pod_spec(), replicas=0),
    service("crashes"),
    service("starts"),
    service("stopped"),
    manifest("batch/v1", "Job", "fails", job_spec("exit 1")),
    manifest("batch/v1", "Job", "not-started", job_spec("true", MISSING_CONFIG)),
    cron_job("recovers", job_spec(FIRST_RUN_FAILS)),
    cron_job("suspended", job_spec("true"), suspend=True),
)


def has_one_cause_of_the_crash(section: Object) -> bool:
    causes = [entry["message"] for entry in section["findings"] if "crashes" in entry["name"]]
    return len(causes) == 1 and "service/crashes" in causes[0]


@pytest.mark.gate
def test_workloads(namespace: Namespace) -> None:
    """`orlop status` reports workloads, Jobs and Services as the guide says."""
    status = Status(namespace.orlop, "-n", namespace.name)
    namespace.apply(OBJECTS)
    namespace.kubectl("create", "job", "first", "--from=cronjob/recovers")
    status.shows(
        {
            "A Job has failed, or its pods cannot start": [
                finding("jobs", "problem", "fails", "^Failed"),
                finding("jobs", "problem", "recovers", "^LastRunFailed"),
                finding("jobs", "problem", "not-started", "configmap/missing"),
            ]
        }
    )

    namespace.kubectl("create", "job", "second", "--from=cronjob/recovers")
    namespace.orlop("wait", "job/second", "--for=condition=Complete", f"--timeout={scaled(60):g}s")
    namespace.orlop("rollout", "status", "deployment/unready")
    namespace.exec("deployment/unready", "touch /tmp/sick")

    status.shows(
        {
            "A pod crashes, cannot be created, scheduled, pulled or set up, or has lost its readiness": [  # noqa: E501
                finding("workloads", "problem", "crashes", "exited with code 1"),
                finding("workloads", "problem", "not-created", "serviceaccount/missing"),
                finding("workloads", "problem", "not-scheduled", "disk=missing"),
                finding("workloads", "problem", "not-pulled", "cannot pull"),
                finding("workloads", "problem", "not-set-up", "configmap/missing"),
                finding("workloads", "problem", "unready", "readiness"),
            ],
            "A rollout has passed its deadline": [
                finding("workloads", "problem", "late", "is starting")
            ],
            "Pods that are starting": [
                finding("workloads", "progressing", "starts", "is starting")
            ],
            "A container that runs again after a crash is a warning for 10 minutes": [
                finding("workloads", "warning", "restarted", "exited with code 1")
            ],
            "A failed Job whose CronJob has succeeded since": [
                no_finding("jobs", "recovers"),
                no_finding("jobs", "first"),
            ],
            "A suspended CronJob is a warning": [
                finding("jobs", "warning", "suspended", "^Suspended")
            ],
            "No ready endpoint": [finding("services", "problem", "crashes", "^NoEndpoints")],
            "Its pods are starting": [finding("services", "progressing", "starts", "^NoEndpoints")],
            "Otherwise scaled to zero is a warning": [
                finding("services", "warning", "stopped", "scaled to 0")
            ],
            "The causes of the findings above, each once": [
                Check("problems", "one cause of the crash", has_one_cause_of_the_crash)
            ],
        }
    )
