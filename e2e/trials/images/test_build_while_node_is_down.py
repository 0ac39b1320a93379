"""A build while no node can take the second copy of its image.

The lab's hosts have a mount over a file in /proc, their boot ID. That must not prevent builds.
"""

from pathlib import Path

from lab.hosts import Labs
from lab.installation import install
from lab.waiting import eventually
from trials.images.builds import build, create_project, image_status


def test_build_while_node_is_down(labs: Labs, work: Path) -> None:
    """The build succeeds with a warning, and its image is copied when the other node returns."""
    # A third node would take the second copy.
    first, second = labs.lan(2).hosts
    app = create_project(install([first], [first, second]), work)

    second.stop("agent")
    assert "on only one node" in build(app, "FROM box:1\nRUN touch /built\n").output

    second.start("agent", *first.join_flags())
    for attempt in eventually(interval=1):
        with attempt:
            blobs = image_status(app, "app")["blobs"]
            assert {len(blob["holders"]) for blob in blobs.values()} == {2}
