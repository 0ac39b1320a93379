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


def test_reboot_grace(server: Guest) -> None:
    """A service gets its `stop_grace_period` in a clean reboot."""
    project.deploy(server, DATABASE)

    server.reboot()

    assert "saved" in project.fetch(server, "/log", seconds=600).stdout.split()
