"""A followed tag gets a broken image, and then a good image.

Other tools do not roll back:
    https://github.com/containrrr/watchtower/issues/90
    https://github.com/containrrr/watchtower/issues/542
Or they do not go on after a broken image:
    https://github.com/filecoin-saturn/L1-node/issues/32
"""

from lab import images
from lab.app import App
from lab.waiting import assert_becomes, assert_stays, scaled
from trials.apps.releases import revisions

PROJECT = """
x-orlop: {rollout: {observation: 1s, progressDeadline: %(deadline)ds}}
services:
  web:
    image: web:1
    command: sh -c "test $$RELEASE != broken && exec sleep 1000"
    restart: always
    stop_grace_period: 1s
    pull_refresh_after: 5s
    x-orlop: {follow: deploy}
"""


def push(app: App, release: str) -> None:
    app.load_image(images.busybox("web:1", Env=["PATH=/bin", f"RELEASE={release}"]))


def phases(app: App) -> list[str]:
    return [revision["phase"] for revision in revisions(app)]


def test_follow_tag(app: App) -> None:
    """The broken image is tried only once. The good image is deployed, and `deploy` keeps it."""
    push(app, "first")
    app.write_compose(PROJECT % {"deadline": scaled(10)})
    app.deploy()

    push(app, "broken")
    assert_becomes(lambda: phases(app), ["Succeeded", "RolledBack"])
    assert_stays(lambda: phases(app), ["Succeeded", "RolledBack"], seconds=7)

    push(app, "second")
    assert_becomes(lambda: phases(app), ["Succeeded", "RolledBack", "Succeeded"])
    app.deploy()
    assert app.shell("web", "echo $RELEASE") == "second"
