"""Gives a colleague access, and takes it away in the way that is documented for these
credentials.
"""

import operations
from checkers.access import Identity
from project import NAME
from team import KUBECONFIG

EXCLUDES = ["everything"]
WEIGHT = 2
SECRETS = f"/api/v1/namespaces/{NAME}/secrets"


def choose(team, random):
    return {"credentials": random.choice(list(WAYS))}


def precondition(team, credentials):
    return team.can_work() and team.is_complete()


def with_token(team, name):
    team.run(f"orlop create serviceaccount {name} -n {NAME}")
    team.run(
        f"orlop create rolebinding {name} -n {NAME} --clusterrole edit "
        f"--serviceaccount {NAME}:{name}"
    )
    token = team.run(f"orlop create token {name} -n {NAME} --duration 8000h").stdout.strip()
    identity = Identity(team, f"the service account {name}", SECRETS, token=token)

    identity.revoked(f"`{team.run(f'orlop delete serviceaccount {name} -n {NAME}').command}`")


def with_certificate(team, name):
    kubeconfig = team.run(
        f"{team.ssh(team.cluster.entry)} orlop kubeconfig --client-name {name}"
    ).stdout
    team.run(f"orlop create rolebinding {name} -n {NAME} --clusterrole edit --user {name}")
    identity = Identity.of_kubeconfig(team, f"the user {name}", SECRETS, kubeconfig)

    identity.revoked(f"`{team.run(f'orlop delete rolebinding {name} -n {NAME}').command}`")


def with_admin_kubeconfig(team, name):
    kubeconfig = team.run(f"cat {KUBECONFIG}").stdout
    identity = Identity.of_kubeconfig(
        team, f"{name}, with a copy of the administrator's key,", SECRETS, kubeconfig
    )

    operations.rotate_key(team, "ca")
    identity.revoked(f"`{team.run('orlop key prune ca').command}`")


def with_login(team, name):
    team.run(
        f"orlop login root@{team.network.public[team.cluster.entry]} "
        f"--name {name} --kubeconfig {name}.kubeconfig"
    )
    kubeconfig = team.run(f"cat {name}.kubeconfig && rm {name}.kubeconfig").stdout
    identity = Identity.of_kubeconfig(team, f"the login {name}", SECRETS, kubeconfig)

    identity.revoked(f"`{team.run(f'orlop login revoke {name}').command}`")


def with_ci_login(team, name):
    kubeconfig = team.run(f"orlop login ci {name} -n {NAME}").stdout
    identity = Identity.of_kubeconfig(team, f"the CI login {name}", SECRETS, kubeconfig)

    identity.revoked(f"`{team.run(f'orlop login revoke {NAME}:{name}').command}`")


WAYS = {
    "token": with_token,
    "certificate": with_certificate,
    "admin-kubeconfig": with_admin_kubeconfig,
    "login": with_login,
    "ci-login": with_ci_login,
}


def run(team, credentials):
    WAYS[credentials](team, f"colleague{len(team.revoked) + 1}")
