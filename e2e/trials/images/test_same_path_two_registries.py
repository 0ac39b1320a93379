"""Two images whose names differ only in their registry.

If they became one image, pods and `FROM` would get a stranger's image under the first name.
"""

import re

import pytest

from lab import images
from lab.app import App
from lab.commands import Result
from trials.images.builds import reference, run_in_image


def load_from(app: App, registry: str) -> Result:
    image = images.busybox(f"{registry}/team/app:1", images.layer(images.file("origin", registry)))
    with image.archive() as archive:
        return app.namespace.orlop("image", "load", archive, check=False)


@pytest.mark.xfail(
    raises=AssertionError,
    reason="`image load` drops the registry from the name, and silently moves the existing tag",
)
def test_same_path_two_registries(app: App) -> None:
    """They stay two images, as in Docker, unless the second load refuses or warns."""
    first = load_from(app, "one.example")
    first_tag = first.output.split(reference(app, ""))[1].split()[0]

    second = load_from(app, "two.example")

    if not re.search("warn|replac|moved", second.output, re.IGNORECASE):
        assert run_in_image(app, "cat /origin", first_tag) == "one.example"
