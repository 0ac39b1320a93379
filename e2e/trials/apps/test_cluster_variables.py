"""Variables that are stored in the cluster.

Other platforms lose them in the next deployment (coollabsio/coolify#8885), or do not pass them to
the container (coollabsio/coolify#3532).
"""

import pytest

from lab.app import App
from lab.waiting import assert_becomes

PROJECT = """
services:
  web:
    image: box:1
    command: [sleep, "${TIME:-900}"]
    restart: always
    stop_grace_period: 1s
    environment: ["URL=db://${WORD}"]
  other: {image: "box:1", command: [sleep, "900"], restart: always, stop_grace_period: 1s}
"""


@pytest.mark.gate
def test_cluster_variables(app: App) -> None:
    """Variables reach their services, win over a local file, and return with a rollback."""
    colleague = app.other_checkout("colleague")
    env = app.other_checkout("empty").orlop.bind("env", "-p", app.name)
    for checkout, word in [(app, "mine"), (colleague, "theirs")]:
        checkout.write_compose(PROJECT)
        checkout.write(".env", f"WORD={word}\n")
    app.deploy()
    other_pods = app.pod_names("other")

    # The colleague's local value does not silently replace the deployed value.
    result = colleague.deploy(check=False)
    assert not result.ok
    assert "WORD" in result.output
    assert "env set --from-file" in result.output

    # Setting a variable replaces only the services that use it.
    assert "has succeeded" in env("set", "WORD=a$b").output
    assert_becomes(lambda: app.shell("web", "echo $URL"), "db://a$b")
    assert app.pod_names("other") == other_pods
    assert "a$b" not in env("list").output
    assert "a$b" in env("list", "--show-values").output

    result = colleague.deploy()
    assert "No changes" in result.output
    assert "WORD is ignored" in result.output

    result = app.compose("logs", "--since", "1h", "--until", "2h", check=False)
    assert not result.ok
    assert "later than" in result.output

    # A variable outside of `environment` takes effect only with a deployment.
    result = env("set", "TIME=800", check=False)
    assert not result.ok
    assert "--stage" in result.output

    app.namespace.orlop("rollout", "undo", f"app/{app.name}")
    assert_becomes(lambda: app.shell("web", "echo $URL"), "db://mine")
    assert "WORD" not in env("list").output
