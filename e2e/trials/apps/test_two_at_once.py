"""Ann deploys while Bob's deployment is still building its image."""

from lab.app import App

PROJECT = """
services:
  web: {build: ., restart: always, stop_grace_period: 1s, environment: [WHO]}
"""


def test_two_at_once(app: App) -> None:
    """The slower deployment succeeds, or says that someone else has deployed."""
    ann = app.other_checkout("ann")
    bob = app.other_checkout("bob")
    for checkout, steps in [(ann, ""), (bob, "RUN sleep 20\n")]:
        checkout.write_compose(PROJECT)
        checkout.write("Dockerfile", f"FROM box:1\n{steps}")
    ann.deploy(env={"WHO": "first"})

    with bob.deploy.start(env={"WHO": "bob"}) as slower:
        slower.wait_for_output("RUN sleep 20")
        ann.deploy("--wait=none", env={"WHO": "ann"})
        result = slower.wait(check=False)

    assert result.ok or "someone else" in result.output
