"""`orlop deploy --from-docker` moves a project that runs under a real Docker, and it can leave."""

import shutil
from pathlib import Path

import pytest

from lab import docker, images
from lab.app import App
from lab.hosts import Labs
from lab.installation import install
from lab.traffic import http_get
from lab.waiting import assert_becomes

pytestmark = pytest.mark.needs(*docker.NEEDS, "sshd")

# The image has a VOLUME of its own, and another VOLUME inside of the named volume.
IMAGE_VOLUMES: dict[str, object] = {"/queue": {}, "/data/inner": {}}
PROJECT = """
    services:
      db:
        image: private:1
        init: true
        restart: always
        command: httpd -f -p 80 -h /data
        ports: ["8088:80"]
        volumes: ["data:/data", "./config:/data/config", "./motd:/etc/motd"]
    volumes: {data: {}}
"""
FILL = """
    echo row >/data/table; ln /data/table /data/hard; ln -s table /data/soft
    echo inner >/data/inner/file; echo own >/data/config/own; echo job >/queue/$(hostname)
    chown -R 70:71 /queue /data/table; chmod 700 /queue /data/table
"""
READ = """
    cat /data/soft /data/inner/file /data/config/* /queue/$(hostname) /etc/motd /version
    stat -c '%u:%g %a %h' /queue /data/hard
"""


def version(number: str) -> images.Image:
    marker = images.layer(images.file("version", f"{number}\n"))
    return images.busybox("private:1", marker, Volumes=IMAGE_VOLUMES)


def start_project(engine: docker.Engine, app: App) -> None:
    """Runs the project as `old`, and then moves the tag of its image."""
    app.write_compose(PROJECT)
    app.write("config/app.conf", "first\n")
    app.write("motd", "hello\n")
    engine.load_image(version("1"))
    engine.compose("-p", "old", "up", "--detach", cwd=app.folder)
    engine.docker("exec", "old-db-1", "sh", "-ec", FILL)
    engine.load_image(version("2"))


def read(engine: docker.Engine, container: str = "old-db-1") -> str:
    return engine.docker("exec", container, "sh", "-ec", READ).stdout.strip()


def test_interrupted_move_on_the_same_host(labs: Labs, work: Path) -> None:
    # With one node, Docker and Orlop compete for the published port.
    [host] = labs.lan(1).hosts
    engine = docker.start(host)
    app = App(install([host], [host]).namespace("shop"), work)
    start_project(engine, app)
    orlop = host.orlop.bind(cwd=app.folder, env={"KUBECONFIG": app.cluster.kubeconfig})
    move = orlop.bind("deploy", "--from-docker", "--docker-project", "old")

    assert "copy old-db-1:/queue (1 file, 4B)" in move("--dry-run").stdout
    assert "add --yes" in move(check=False).stderr
    assert app.cluster.api.find("/api/v1/namespaces/shop") is None
    assert read(engine)

    # After an interruption, the team works under Docker for another while.
    with move.start("--yes") as interrupted:
        interrupted.wait_for_output("Copied and verified", timeout=400)
        assert "`docker start old-db-1`" in interrupted.output
    engine.docker("start", "old-db-1")
    engine.docker("exec", "old-db-1", "sh", "-c", "echo later >>/queue/$(hostname)")
    expected = read(engine)

    print(move("--yes", timeout=400).output)
    assert app.shell("db", READ) == expected
    assert_becomes(lambda: http_get(app.gateway, 8088, "/table").status, 200)

    # Neither a repetition nor the next deployment loses what the cluster has written since.
    app.exec("db", "echo newer >/data/table")
    assert "No changes" in move("--yes").output
    app.write("config/app.conf", "second\n")
    app.deploy()
    assert app.shell("db", READ) == expected.replace("row", "newer").replace("first", "second")

    app.compose("down")
    engine.docker("start", "old-db-1")
    assert "may be newer" in move("--yes", check=False).stderr
    assert read(engine) == expected.replace("first", "second")


def test_move_in_over_ssh_and_out_again(labs: Labs, work: Path) -> None:
    lab = labs.lan()
    laptop, _, old = lab.hosts
    engine = docker.start(old)
    old.start_sshd()
    laptop.shell(docker.INSTALL, docker.directory())
    on_server = App(install([laptop], lab.hosts).namespace("old"), work / "server")
    start_project(engine, on_server)
    expected = read(engine)

    # The plan cannot know the VOLUME that a built service inherits from its base image.
    on_server.write("compose.override.yaml", "services: {web: {build: web, depends_on: [db]}}")
    on_server.write("web/Dockerfile", "FROM base:1\nSTOPSIGNAL KILL\n")
    base = images.busybox("base:1", Volumes={"/uploads": {}})
    on_server.cluster.create_namespace("old").load_image(base)
    engine.load_image(base)
    engine.docker("tag", "base:1", "old-web")
    engine.compose("up", "--detach", "--no-deps", "--no-build", "web", cwd=on_server.folder)
    engine.docker("exec", "old-web-1", "touch", "/uploads/photo")

    app = on_server.other_checkout("laptop")
    shutil.copytree(on_server.folder, app.folder, dirs_exist_ok=True)
    shutil.rmtree(app.folder / "config")

    orlop = laptop.orlop.bind(cwd=app.folder, env={"KUBECONFIG": app.cluster.kubeconfig})
    orlop("deploy", f"--from-docker=ssh://root@{old.public_address}", "--yes", timeout=600)
    assert app.shell("db", READ) == expected
    assert app.shell("web", "ls /uploads") == "photo"

    # The steps of the guide.
    hostname = app.shell("db", "hostname")
    app.compose("stop")
    app.write("compose.override.yaml", f"services: {{db: {{hostname: '{hostname}'}}}}")
    engine.load_image(version("1"))
    engine.compose("-p", "back", "create", cwd=app.folder)
    tar = engine.docker.bind("run", "--rm", "-i", "--volumes-from=back-db-1", "private:1", "tar")
    for index, path in enumerate(["/data", "/data/config", "/queue"]):
        archive = work / f"{index}.tar"
        app.namespace.orlop("volume", "export", f"db:{path}", archive)
        tar("-x", "-C", path, stdin=archive.read_bytes())
    app.compose("down")
    engine.compose("-p", "back", "up", "--detach", cwd=app.folder)
    assert read(engine, "back-db-1") == expected
