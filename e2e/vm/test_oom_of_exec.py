"""An administrator runs a dump in a service with `mem_limit`, and the dump exceeds the limit."""

from lab.commands import CommandError
from lab.guest import Guest
from vm import project

KILLED = 137


def test_oom_of_exec(server: Guest) -> None:
    """Only the command is killed, as with Docker and on cgroup v1."""
    project.deploy(server, project.WEB_SITE + "    mem_limit: 32m\n")
    orlop = server.orlop.bind("-n", project.NAMESPACE)

    dump = ["busybox", "dd", "if=/dev/zero", "of=/dev/null", "bs=100M", "count=1"]
    result = orlop("exec", "deployment/web", "--", *dump, check=False)
    if result.status != KILLED:
        raise CommandError(result)
    server.run("sleep", 10)

    assert "OOMKilled" not in orlop("get", "pods", "-o", "yaml").stdout
