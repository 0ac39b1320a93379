"""The image of the quick start is made from the binary, and needs no registry."""

import pytest

from lab.app import App


@pytest.mark.xfail(
    raises=AssertionError, reason="`deploy` looks up the built-in image in a registry at orlop.dev"
)
def test_deploy_built_in_image(app: App) -> None:
    """A deployment of the built-in image asks no registry, and leaves no failed Build."""
    app.write_compose('services: {web: {image: "orlop.dev/demo:v1"}}')

    result = app.deploy("--wait=none", check=False)
    assert "https://orlop.dev" not in result.output
    assert result.ok
    assert "Failed" not in app.namespace.kubectl("get", "builds", "--no-headers").stdout
