"""The host has an AppArmor profile for /usr/bin/tcpdump. An image has a program at that path."""

import json

from lab.api import Object
from lab.guest import Guest
from lab.manifests import pod
from vm import project

CONFINED = "orlop-default-v1 (enforce)"
PRINT_PROFILE = "cat /proc/self/attr/current"


def test_apparmor_of_host(server: Guest) -> None:
    """The host's profile does not apply in the container, as with Docker."""
    server.run("install", "-D", "/usr/bin/busybox", f"{project.FILES}/usr/bin/tcpdump")
    project.deploy(server, project.WEB_SITE)

    shell = server.orlop.bind("exec", "-n", project.NAMESPACE, "deployment/web", "--", "sh", "-c")
    result = shell("(exec -a cat /usr/bin/tcpdump /www/index.html) || echo failed")

    assert result.output == "hello"


def test_profiles(server: Guest) -> None:
    """Programs, init processes, probes and builds are confined, unless the pod opts out."""
    is_confined = f"{PRINT_PROFILE} | grep orlop-default"
    healthcheck = f"    healthcheck: {{test: '{is_confined}', interval: 5s}}\n"
    project.deploy(server, project.WEB_SITE + healthcheck, build_steps=f"RUN {is_confined}\n")
    orlop = server.orlop.bind("-n", project.NAMESPACE)

    script = "sleep 99 & kill $! && kill -0 1 && cat /proc/1/attr/current"
    assert CONFINED in orlop("exec", "deployment/web", "--", "sh", "-c", script).stdout

    # The next container loads the profile again after a tool of the host has removed it.
    image = orlop("get", "pods", "-o", "jsonpath={..containers[?(@.name=='web')].image}").stdout
    server.shell("printf orlop-default-v1 >/sys/kernel/security/apparmor/.remove")

    admin = {"capabilities": {"add": ["SYS_ADMIN"]}}
    restricted = {"runAsUser": 1000, "allowPrivilegeEscalation": False}
    cases: dict[str, tuple[Object, str]] = {
        "restricted": ({**restricted, "appArmorProfile": {"type": "RuntimeDefault"}}, CONFINED),
        "admin": (admin, CONFINED),
        "unconfined": ({**admin, "appArmorProfile": {"type": "Unconfined"}}, "unconfined\nmounted"),
        "privileged": ({"privileged": True}, "unconfined\nmounted"),
    }
    # The host has a profile for /bin/busybox, which would attach to the unconfined containers.
    server.shell("printf busybox >/sys/kernel/security/apparmor/.remove", check=False)
    script = f"{PRINT_PROFILE}; mount -t tmpfs none /www 2>/dev/null && echo mounted; sleep 999"
    containers = [
        {"name": name, "image": image, "command": ["sh", "-c", script], "securityContext": context}
        for name, (context, _) in cases.items()
    ]
    manifest = pod("cases", containers=containers, shareProcessNamespace=True, hostUsers=False)
    level = "pod-security.kubernetes.io/enforce=privileged"
    orlop("label", "--overwrite", "namespace", project.NAMESPACE, level)
    orlop("create", "-f", "-", stdin=json.dumps(manifest))
    orlop("wait", "pod/cases", "--for=condition=Ready", "--timeout=60s")

    assert orlop("exec", "cases", "-c", "admin", "--", "sh", "-c", PRINT_PROFILE).output == CONFINED
    for name, (_, expected) in cases.items():
        assert orlop("logs", "cases", "-c", name).output == expected, name
