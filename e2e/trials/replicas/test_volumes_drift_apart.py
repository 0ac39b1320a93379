"""A project gets a second volume, and a scheduled job that reads both volumes.

A drain comes before the first run of the job (external-storage#380).
"""

import time
from pathlib import Path

from lab.hosts import Lab
from lab.installation import install
from trials.images.builds import create_project
from trials.replicas.claims import Claim
from trials.replicas.files import needs_e2fsprogs
from trials.replicas.workloads import uncordon

FIRST_RELEASE = """
services:
  db: {image: "box:1", init: true, restart: always, volumes: ["rows:/data"]}
volumes: {rows: {}}
"""
SECOND_RELEASE = """
services:
  db: {image: "box:1", init: true, restart: always, volumes: ["rows:/data"]}
  web: {image: "box:1", init: true, restart: always, volumes: ["uploads:/data"]}
  export:
    image: box:1
    command: [ls, /rows, /uploads]
    volumes: ["rows:/rows:ro", "uploads:/uploads:ro"]
    x-orlop: {schedule: "0 3 15 1 *"}
volumes: {rows: {}, uploads: {}}
"""
# A node checks its free space every 15 seconds.
SPACE_REPORT_SECONDS = 20


@needs_e2fsprogs
def test_volumes_drift_apart(lab: Lab, work: Path) -> None:
    """Volumes that one service needs stay on one node, so the unchanged project still deploys."""
    cluster = install(lab.hosts[:1], lab.hosts)
    app = create_project(cluster, work)
    rows = Claim(app.namespace, "rows")
    uploads = Claim(app.namespace, "uploads")
    app.write_compose(FIRST_RELEASE)
    app.deploy()

    # A replica goes to the node with the most space, so the next replica prefers the third node.
    replica = lab[rows.wait_until_protected().replica]
    replica.run("fallocate", "-l", "2500M", replica.data / "filler")
    time.sleep(SPACE_REPORT_SECONDS)
    app.write_compose(SECOND_RELEASE)
    app.deploy()
    uploads.wait_until_protected()

    primary = rows.wait_until_protected().primary
    cluster.orlop("drain", primary, "--ignore-daemonsets", "--delete-emptydir-data")
    uncordon(cluster, primary)

    assert rows.wait_until_protected().primary == uploads.wait_until_protected().primary
    app.deploy()
