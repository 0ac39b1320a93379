"""Deploys the projects of deploy/examples to three servers, and breaks their releases."""

import contextlib
import json
import statistics
import time
from collections.abc import Iterator

import pytest

from apps.laptop import GUESTBOOK_HOST, NOBODY, Laptop
from lab import sandbox
from lab.api import Object
from lab.commands import run
from lab.hosts import Labs
from lab.installation import install
from lab.traffic import Response, http_get, http_request
from lab.waiting import assert_becomes, scaled, wait_until
from trials.apps.load import Load

pytestmark = [
    pytest.mark.needs("clients/prepare-apps", "pebble", "setpriv"),
    # The first test also installs the cluster and builds the images.
    pytest.mark.timeout(scaled(1800)),
]

# All in seconds.
UNCHANGED_LIMIT = 1
SAVE_LIMIT = 3
ROLLBACK_LIMIT = 90
# Sound releases must meet this deadline too, including the first pulls of their images.
PROGRESS_DEADLINE = int(scaled(45))
DEPLOY_TIMEOUT = 1200

# The reason of the rollback, for each value of the guest book's variable BREAK.
ROLLBACK_REASONS = {"start": "Crashed", "ready": "NotReady", "requests": "GatewayErrors"}


@pytest.fixture(scope="module")
def laptop() -> Iterator[Laptop]:
    """A laptop with the kubeconfig of a cluster. The tests share it, to build each image once."""
    with contextlib.closing(Labs(sandbox.directory())) as labs:
        laptop = Laptop(labs, ssh=False)
        cluster = install(laptop.servers, server_flags=["--enable-agent"])
        run("install", "--mode=600", "-o", NOBODY, cluster.kubeconfig, laptop.kubeconfig)
        laptop.start_issuer()
        laptop.load_base_image()
        yield laptop


class Guestbook:
    """Deploys version 1 of the guest book. Each release is observed for `observation` seconds."""

    def __init__(self, laptop: Laptop, observation: int = 5) -> None:
        self.laptop = laptop
        self.folder = laptop.home / "guestbook"
        self.deploy = laptop.orlop_in("guestbook").bind("deploy")
        self.orlop = laptop.orlop.bind("-n", "guestbook")

        rollout = {"observation": f"{observation}s", "progressDeadline": f"{PROGRESS_DEADLINE}s"}
        override = json.dumps({"x-orlop": {"rollout": rollout}})
        (self.folder / "compose.override.yaml").write_text(override)

        result = self.deploy("--host", f"proxy={GUESTBOOK_HOST}", timeout=DEPLOY_TIMEOUT)
        assert f"https://{GUESTBOOK_HOST}" in result.stdout

    def page(self, server: int = 0) -> Object:
        response = self.laptop.visit_guestbook(server)
        assert response.status == 200
        return response.json()

    def revisions(self) -> list[Object]:
        return self.orlop("get", "app/guestbook", "-o", "json").json()["status"]["revisions"]


def test_guestbook(laptop: Laptop) -> None:
    """The results are Docker's. An update and an undo fail no request, and repeat no migration."""
    guestbook = Guestbook(laptop)
    before = guestbook.page()
    assert before["greeting"] == "Hello, world"
    assert before["migrations"][-1] == "1"

    # A message goes to the published port of the proxy, and appears at the gateway.
    address = laptop.published_address("guestbook", "proxy")
    posted = http_request("POST", address, 8080, body="hi", timeout=30)
    assert posted.status == 202
    messages = [*before["messages"], "hi"]
    assert_becomes(lambda: guestbook.page(server=2)["messages"], messages, timeout=10)

    with Load(laptop.visit_guestbook, rate=10) as load:
        guestbook.deploy(env={"VERSION": 2}, timeout=DEPLOY_TIMEOUT)
        pages = [guestbook.page() for _ in range(30)]
        assert {page["version"] for page in pages} == {"2"}
        assert len({page["host"] for page in pages}) == 2

        guestbook.orlop("rollout", "undo", "app/guestbook")
        guestbook.orlop("rollout", "status", "app/guestbook")

    after = guestbook.page()
    assert after["version"] == "1"
    assert after["migrations"] == [*before["migrations"], "2"]
    assert guestbook.page(server=2)["messages"] == messages
    assert load.failures == {}


def test_filedrop(laptop: Laptop) -> None:
    """Volumes, aliases, networks, user names, ulimits and `$` in commands work as in Docker."""
    orlop = laptop.orlop_in("filedrop")
    orlop("deploy", "--wait=ready", timeout=DEPLOY_TIMEOUT)
    address = laptop.published_address("filedrop", "public")

    stored = http_request("POST", address, 8082, "/cgi-bin/put?note", body="hello", timeout=30)
    assert stored == Response(200, "stored note, open files 2048")
    assert http_get(address, 8082, "/www/files/note", timeout=30) == Response(200, "hello")

    connect = ["nc", "-w2", "stats", "9000"]
    orlop("compose", "exec", "-T", "indexer", *connect)
    assert orlop("compose", "exec", "-T", "public", *connect, check=False).status == 1

    index = [
        "costs $$5, $(TITLE)",
        "Send text with: curl -d TEXT URL/cgi-bin/put?NAME",
        "keep.tmp",
        "note",
        "welcome.txt",
        "uploads: 1",
    ]
    assert_becomes(lambda: http_get(address, 8082, "/www/index.txt").text.splitlines(), index, 10)


@pytest.mark.timed
def test_unchanged(laptop: Laptop) -> None:
    """A deployment without changes creates nothing, and is quick."""
    guestbook = Guestbook(laptop)
    list_objects = guestbook.orlop.bind("get", "builds,jobs,replicasets", "-o", "name")
    objects = list_objects().stdout
    revisions = guestbook.revisions()

    durations = []
    for _ in range(5):
        began = time.monotonic()
        guestbook.deploy()
        durations.append(round(time.monotonic() - began, 2))
    print(f"seconds: {durations}")

    assert guestbook.revisions() == revisions
    assert list_objects().stdout == objects
    assert statistics.median(durations) <= UNCHANGED_LIMIT


@pytest.mark.timed
def test_watch(laptop: Laptop) -> None:
    """With `deploy --watch`, a saved file soon changes the response, and no request fails."""
    guestbook = Guestbook(laptop)
    source = guestbook.folder / "app/app.py"
    original = source.read_text()

    def save_and_wait() -> float:
        time.sleep(10)
        mark = str(time.time())
        began = time.monotonic()
        source.write_text(original.replace("self.reply(200, ", f'self.reply(200, mark="{mark}", '))
        wait_until(
            lambda: guestbook.page().get("mark") == mark,
            "the response has changed",
            timeout=120,
            interval=0.1,
            details=lambda: watcher.output,
        )
        return round(time.monotonic() - began, 2)

    try:
        with Load(laptop.visit_guestbook, 4) as load, guestbook.deploy.start("--watch") as watcher:
            durations = [save_and_wait() for _ in range(5)]
    finally:
        source.write_text(original)
    print(f"seconds: {durations}")

    assert load.failures == {}
    assert statistics.median(durations) <= SAVE_LIMIT


@pytest.mark.timed
@pytest.mark.parametrize("fault", ROLLBACK_REASONS)
def test_rollback(laptop: Laptop, fault: str) -> None:
    """A broken release is rolled back in time, and for the right reason."""
    check_rollback(laptop, fault, kill_leader=False)


@pytest.mark.timed
@pytest.mark.parametrize("fault", ROLLBACK_REASONS)
def test_rollback_without_leader(laptop: Laptop, fault: str) -> None:
    """A broken release is also rolled back in time if the leader is killed during the release."""
    check_rollback(laptop, fault, kill_leader=True)


def check_rollback(laptop: Laptop, fault: str, kill_leader: bool) -> None:
    guestbook = Guestbook(laptop, observation=30)
    members = laptop.orlop("member", "list").stdout.splitlines()
    leader = next(laptop.host.lab[row.split()[1]] for row in members if " yes " in row)
    laptop.use_server(next(server for server in laptop.servers if server is not leader))

    with Load(laptop.visit_guestbook, rate=10) as load:
        # The errors during a release are compared with the errors before it.
        time.sleep(10)
        began = time.monotonic()
        with guestbook.deploy.start(env={"BREAK": fault}) as deploy:
            if kill_leader:
                time.sleep(4)
                leader.crash("server")
                time.sleep(5)
                leader.start_again()
            result = deploy.wait(600, check=False)
        seconds = time.monotonic() - began
    print(f"{seconds:.0f} s, {sum(load.failures.values())} failed requests")

    revision = guestbook.revisions()[-1]
    assert result.status == 1
    assert revision["phase"] == "RolledBack", result
    assert revision["reason"] == ROLLBACK_REASONS[fault], result
    if fault == "start":
        assert "BREAK=start" in result.output

    if fault != "requests":
        assert load.failures == {}
    assert {laptop.visit_guestbook().status for _ in range(20)} == {200}
    assert seconds <= (PROGRESS_DEADLINE + 30 if fault == "ready" else ROLLBACK_LIMIT)
