"""A scheduled service with a device, the address of its node, and a volume that binds a folder."""

import re

from lab.app import App

PROJECT = """
services:
  report:
    image: box:1
    command: sh -c "cat /in/note /etc/hosts && true </dev/loops && echo opened"
    devices: ["/dev/loop-control:/dev/loops"]
    extra_hosts: ["host.docker.internal:host-gateway"]
    volumes: ["notes:/in:ro"]
    x-orlop: {schedule: "0 3 29 2 *", timeZone: Europe/Berlin}
volumes:
  notes: {driver_opts: {type: none, o: bind, device: ./notes}}
"""


def test_scheduled_service(app: App) -> None:
    """`compose run` runs it, but a deployment does not. `stop` suspends it, and `start` resumes."""
    app.write("notes/note", "from the project\n")
    app.write_compose(PROJECT)
    app.deploy("--yes")
    assert app.pod_names("report") == []
    assert "Scheduled (0 3 29 2 *)" in app.compose("ps").output

    output = app.compose("run", "--rm", "-T", "report").stdout
    assert "from the project" in output
    assert "opened" in output
    host_addresses = re.findall(r"(\S+)\thost\.docker\.internal", output)
    assert set(host_addresses) & set(app.cluster.node_addresses().values())

    cron_job = app.namespace.path("cronjobs/report", "batch/v1")
    app.compose("stop", "report")
    assert app.cluster.api.get(cron_job)["spec"]["suspend"]

    app.compose("start", "report")
    resumed = app.cluster.api.get(cron_job)["spec"]
    assert not resumed.get("suspend")
    assert resumed["schedule"] == "0 3 29 2 *"
