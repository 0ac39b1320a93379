"""Automatic reboots of hosts in the lab, whose `systemctl reboot` only records the request."""

import time

from lab.hosts import Host


def ask_for_reboot(host: Host) -> None:
    """Makes a node ask for a reboot, as Debian's unattended upgrades do."""
    # Only the lab's stand-in for systemctl may ever be asked to reboot.
    host.shell('grep -q systemd.py "$(command -v systemctl)"')
    host.run("touch", "/run/reboot-required")

    # The change of its Node makes the agent look for the file at once.
    host.lab.laptop.orlop("annotate", "node", host.name, "example.com/look=now")


def open_window_flags() -> list[str]:
    """Returns flags of `node auto-reboot enable` for a window that is open for the next hour."""
    hour = time.gmtime().tm_hour
    return [f"--window={(hour - 1) % 24:02}:00-{(hour + 2) % 24:02}:00", "--time-zone=UTC"]
