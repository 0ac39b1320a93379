"""A base image with ONBUILD triggers."""

from lab.app import App
from trials.images.builds import build, run_in_image


def test_base_reads_context(app: App) -> None:
    """The triggers can copy files of the context that the Dockerfile does not name."""
    build(app.other_checkout("base"), "FROM box:1\nONBUILD COPY *.txt /app/\n", tag="triggers:1")

    app.write("name.txt", "shop")
    build(app, "FROM triggers:1\n")
    assert run_in_image(app, "cat /app/name.txt") == "shop"
