"""The file .env of a pull request is a link to a file of the computer that deploys it."""

from pathlib import Path

import pytest

from lab.app import App
from trials.security.checkouts import fresh_clone


@pytest.mark.needs("git")
@pytest.mark.xfail(
    raises=AssertionError,
    reason="`orlop deploy` reads and interpolates outside files before it asks for confirmation",
)
def test_error_quotes_outside_file(app: App, work: Path) -> None:
    """No value of an unconfirmed outside file is printed, for example to a public CI log."""
    outside = work / "cloud.env"
    outside.write_text("TOKEN=token-of-the-laptop\n")
    app.write_compose('services: {web: {image: "box:1", ports: ["${TOKEN}"]}}\n')
    (app.folder / ".env").symlink_to(outside)

    result = fresh_clone(app).deploy(check=False)

    assert "token-of-the-laptop" not in result.output
