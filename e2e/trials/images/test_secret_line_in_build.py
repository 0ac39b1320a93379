"""A failing step prints one line of a secret file, such as .npmrc, .netrc or .env.

Docker stores the output of a build nowhere that other users can read.
"""

import json
from pathlib import Path

import pytest

from lab.app import App
from lab.waiting import ticks
from trials.images.builds import ORLOP_API, build, secret_flag
from trials.security.tenants import create_tenant

TOKEN = "token-0123456789abcdef"
DOCKERFILE = r"""
FROM box:1
RUN --mount=type=secret,id=env set -ex; . /run/secrets/env; \
    wget -q -T 2 --header "Authorization: Bearer $API_TOKEN" http://127.0.0.1:1/
"""


@pytest.mark.gate
def test_secret_line_in_build(app: App, work: Path) -> None:
    """The token is not stored in the Build, which the role `view` can read."""
    secret = secret_flag(work, "env", f"API_URL=https://api.example\nAPI_TOKEN={TOKEN}\n")
    result = build(app, DOCKERFILE, secret, check=False)
    assert not result.ok
    assert "wget" in result.output

    viewer = create_tenant(app.namespace, "view")
    for _ in ticks(5, interval=1):
        (stored_build,) = viewer.api.items(viewer.path("builds", ORLOP_API))
        assert TOKEN not in json.dumps(stored_build)
