"""The services of a repository share code through `additional_contexts`."""

from lab.app import App

PROJECT = """
services:
  web:
    build: {context: web, additional_contexts: {shared: ./shared}}
    restart: always
    stop_grace_period: 1s
"""


def test_context_directory(app: App) -> None:
    """A directory can be an additional context of a build, as in Docker."""
    app.write_compose(PROJECT)
    app.write("shared/name", "shop")
    app.write("web/Dockerfile", "FROM box:1\nCOPY --from=shared name /name\n")

    app.deploy()
    assert app.shell("web", "cat /name") == "shop"
