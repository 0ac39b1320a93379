"""The keys of a Compose file that correspond to the flags of `orlop build`."""

from lab.app import App

DOCKERFILE = """
FROM box:1
RUN --mount=type=secret,id=key cp /run/secrets/key /key && chown 576694 /key
"""
PROJECT = """
services:
  web:
    build: {context: ., secrets: [key], %s}
    command: sleep 1000
secrets: {key: {file: key.txt}}
"""


def test_overruled_in_compose(app: App) -> None:
    """A project can allow user IDs above 65535, and a secret in its image. The error says how."""
    app.write("Dockerfile", DOCKERFILE)
    app.write("key.txt", "public-key-of-a-map")

    app.write_compose(PROJECT % "privileged: true")
    result = app.deploy(check=False)
    assert not result.ok
    assert "build.x-orlop.allowSecretsInImage" in result.output

    app.write_compose(PROJECT % "privileged: true, x-orlop: {allowSecretsInImage: [key]}")
    app.deploy()
