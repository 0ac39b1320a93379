"""Compose's pattern for admin tools: a service with a profile, which only `run` starts."""

from lab.app import App
from lab.waiting import assert_becomes

PROJECT = r"""
services:
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    environment: {WORD: "${WORD:-deployed}"}
    volumes: [data:/data]
  migrate:
    build: {dockerfile_inline: "FROM box:1\nRUN echo migrated > /built"}
    command: [cat, /built, /data/file]
    volumes: [data:/data, dumps:/dumps]
    networks: [tools]
    profiles: [tools]
volumes: {data: {}, dumps: {}}
networks: {tools: {internal: true}}
"""
PRINT_WORD = ["run", "--rm", "web", "sh", "-c", "echo $WORD"]


def test_run_tool(app: App) -> None:
    """`compose run` uses the project's files, and leaves nothing behind but named volumes."""
    list_objects = app.namespace.kubectl.bind("get", "secrets,networkpolicies", "-o", "name")
    app.write_compose(PROJECT)
    app.deploy()
    app.exec("web", "echo shared > /data/file")
    objects = list_objects().stdout

    assert app.compose("run", "--rm", "migrate").stdout == "migrated\nshared\n"
    assert app.compose(*PRINT_WORD, env={"WORD": "changed"}).stdout == "changed\n"

    # Without the files, the service runs as it was deployed.
    elsewhere = app.other_checkout("empty")
    result = elsewhere.compose("-p", app.name, *PRINT_WORD, env={"WORD": "changed"})
    assert result.stdout == "deployed\n"
    assert "no Compose file" in result.stderr

    assert_becomes(lambda: list_objects().stdout, objects, 20)
