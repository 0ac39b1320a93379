"""`compose run --rm -T db tar c /data > backup.tar`, on a laptop that is slower than the node."""

import time
from subprocess import DEVNULL, PIPE

from lab.app import App
from trials.apps.programs import IDLE_DATABASE

SIZE = 100_000_000


def test_run_large_output(app: App) -> None:
    """All 100 MB of the output arrive, with exit status 0."""
    app.write_compose(IDLE_DATABASE)
    app.deploy()

    dump = app.compose.bind("run", "--rm", "-T", "db", "head", "-c", SIZE, "/dev/zero")
    with dump.popen(stdin=DEVNULL, stdout=PIPE) as process:
        assert process.stdout

        # The reader stalls at the start, and again while the container exits.
        received = 0
        for part in 1, SIZE - 1_000_000:
            received += len(process.stdout.read(part))
            time.sleep(3)
        received += len(process.stdout.read())

    assert received == SIZE
    assert process.returncode == 0
