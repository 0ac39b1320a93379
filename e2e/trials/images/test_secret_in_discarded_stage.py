"""A secret in an early stage: the usual way to fetch private Go modules, gems and npm packages."""

from pathlib import Path

import pytest

from lab.app import App
from trials.images.builds import build, run_in_image, secret_flag

TOKEN = "token-0123456789abcdef"
DOCKERFILE = r"""
FROM box:1 AS build
RUN --mount=type=secret,id=git \
    echo "machine git.example login ci password $(cat /run/secrets/git)" >/root/.netrc && \
    echo compiled >/program
FROM box:1
COPY --from=build /program /program
"""


@pytest.mark.gate
def test_secret_in_discarded_stage(app: App, work: Path) -> None:
    """A secret in a file fails the build only if that file becomes a part of the image."""
    secret = secret_flag(work, "git", TOKEN)

    build(app, DOCKERFILE, secret)
    content = run_in_image(app, "cat /program /root/.netrc")
    assert "compiled" in content
    assert TOKEN not in content

    # The first stage now comes from the cache.
    leaking = DOCKERFILE + "COPY --from=build /root /root\n"
    result = build(app, leaking, secret, check=False)
    assert not result.ok
    assert "--allow-secret-in-image git" in result.output

    build(app, leaking, secret, "--allow-secret-in-image", "git")
