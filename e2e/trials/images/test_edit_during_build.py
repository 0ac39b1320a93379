"""The author goes on working while the build installs packages."""

import time

from lab.app import App
from trials.images.builds import build_command, run_in_image

# The quotes make the output of the step differ from its title.
DOCKERFILE = """
FROM box:1
RUN echo installing "packages"; sleep 8
COPY . /app
"""


def test_edit_during_build(app: App) -> None:
    """A build uses the files as they were when it began, as `docker build` does."""
    app.write("Dockerfile", DOCKERFILE)
    app.write("main.py", "first\n")

    with build_command(app).start() as process:
        process.wait_for_output("installing packages")
        time.sleep(3)
        app.write("main.py", "second, and half written\n")
        process.wait()

    assert run_in_image(app, "cat /app/main.py") == "first"
