"""A database needs 30 seconds to save its data after SIGTERM, and has asked for 60."""

from lab.guest import Guest
from vm import project

DATABASE = """
services:
  db:
    build: .
    restart: always
    stop_grace_period: 60s
    ports: ["8000:80"]
    volumes: ["data:/data"]
    command:
      - sh
      - -c
      - |
        stop() {
            for second in 5 10 15 20 25 30; do sleep 5; echo $$second >>/data/log; done
            echo saved >>/data/log
            exit
        }
        trap stop TERM
        touch /data/log; httpd -h /data; sleep 99999 & wait
volumes: {data: {}}
"""
# An upgrade leaves the unit of the release that was installed first.
SHORTEN_STOP_TIMEOUT = """
sed -i 's/^TimeoutStopSec=.*/TimeoutStopSec=20/' /etc/systemd/system/orlop-server.service
systemctl daemon-reload
systemctl restart orlop-server
"""


def test_reboot_grace(server: Guest) -> None:
    """A service gets its `stop_grace_period` in a clean reboot, even if the unit allows less."""
    project.deploy(server, DATABASE)
    server.shell(SHORTEN_STOP_TIMEOUT)
    server.retry("systemctl show -p TimeoutStopUSec orlop-server | grep =6min", seconds=120)
    server.retry(f"orlop exec -n {project.NAMESPACE} deployment/db -- busybox true", seconds=120)

    server.reboot()

    assert "saved" in project.fetch(server, "/log", seconds=600).stdout.split()
