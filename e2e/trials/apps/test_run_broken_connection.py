"""The cluster goes away in the middle of a dump. A script must not take the part for the whole."""

from pathlib import Path

from lab.local_cluster import LocalClusters
from trials.apps.programs import IDLE_DATABASE
from trials.images.builds import create_project

DUMP = ["db", "sh", "-c", "echo part; sleep 600"]


def test_run_broken_connection(clusters: LocalClusters, work: Path) -> None:
    """`compose run` and `compose exec` end, and their exit status is not 0."""
    cluster = clusters.start()
    app = create_project(cluster, work)
    app.write_compose(IDLE_DATABASE)
    app.deploy()

    with app.compose.start("run", *DUMP) as one_off, app.compose.start("exec", *DUMP) as session:
        one_off.wait_for_output("part\n")
        session.wait_for_output("part\n")

        cluster.stop()
        for process in one_off, session:
            result = process.wait(timeout=20, check=False)
            assert result.stdout == "part\n"
            assert not result.ok
