"""The host has an AppArmor profile for /usr/bin/tcpdump. An image has a program at that path."""

from lab.guest import Guest
from vm import project


def test_apparmor_of_host(server: Guest) -> None:
    """The host's profile does not apply in the container, as with Docker."""
    server.run("install", "-D", "/usr/bin/busybox", f"{project.FILES}/usr/bin/tcpdump")
    project.deploy(server, project.WEB_SITE)

    shell = server.orlop.bind("exec", "-n", project.NAMESPACE, "deployment/web", "--", "sh", "-c")
    result = shell("(exec -a cat /usr/bin/tcpdump /www/index.html) || echo failed")

    assert result.output == "hello"
