"""The log of a build outlives its pod."""

import json
from pathlib import Path
from urllib.parse import quote

from lab.app import App
from trials.images.builds import build, secret_flag


def test_log_of_build(app: App, work: Path) -> None:
    """A search finds a build's output. If it had secrets, only readers of Secrets find it."""
    namespace = app.namespace
    namespace.orlop("create", "rolebinding", "viewer", "--clusterrole=view", "--user=viewer")
    secret = secret_flag(work, "token", "token-0123456789abcdef")
    # The sums keep the titles of the steps from matching the search.
    build(app, "FROM box:1\nRUN echo result-$((0+1))\n")
    build(app, "FROM box:1\nRUN echo result-$((0+2))\n", secret)

    query = quote(json.dumps({"selector": "orlop.dev/build", "pattern": "result-[0-9]"}))
    search = namespace.kubectl.bind("get", "--raw", namespace.path(f"pods/-/log?search={query}"))

    found = search().stdout
    assert "result-1" in found
    assert "result-2" in found

    found = search("--as=viewer").stdout
    assert "result-1" in found
    assert "result-2" not in found
    assert "had secrets" in found

    assert "forbidden" in search("--as=stranger", check=False).stderr.lower()
