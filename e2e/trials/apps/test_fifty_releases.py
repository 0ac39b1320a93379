"""A service with a volume is stopped before it is replaced, and the gateway holds its requests.

This takes several minutes. ORLOP_TRIAL_RELEASES=3 makes three releases instead of 50.
ORLOP_TRIAL_BUSY_LOOPS=0 omits the two busy loops, for a host that is busy anyway.
"""

import contextlib
import os
from collections.abc import Iterator

import pytest

from lab.app import App
from lab.commands import Program
from lab.waiting import assert_becomes
from trials.apps.uploads import UploadSite

RELEASES = int(os.environ.get("ORLOP_TRIAL_RELEASES", "50"))
BUSY_LOOPS = int(os.environ.get("ORLOP_TRIAL_BUSY_LOOPS", "2"))


@pytest.fixture
def busy_loops() -> Iterator[None]:
    """Processes that compete with the cluster for the processors. They exit with their parent."""
    with contextlib.ExitStack() as loops:
        for _ in range(BUSY_LOOPS):
            loops.enter_context(Program().start("sh", "-c", "while kill -0 $PPID; do :; done"))
        yield


@pytest.mark.timed
@pytest.mark.usefixtures("busy_loops")
def test_fifty_releases(app: App) -> None:
    """No request fails, and each upload is stored once. A bad release costs at most 30 s."""
    site = UploadSite(app)
    site.deploy(release=0)

    with site.load() as load:
        for release in range(1, RELEASES + 1):
            site.deploy(release)
            assert load.failures == {}, f"up to release {release}"
    assert load.failures == {}
    assert sorted(site.stored()) == sorted(site.acknowledged)

    # A release that never becomes ready is rolled back.
    with site.load() as load:
        assert not site.deploy(RELEASES + 1, port=3000, check=False).ok
        assert_becomes(lambda: app.get().status, 200, 30)
    assert load.outage <= 30, load.failures
