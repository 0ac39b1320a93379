"""Dumps a table to the laptop, and loads the dump into a second database."""

EXCLUDES = ["everything"]
# More output than fits into any buffer on its way.
ROWS = 300_000


def run(team):
    prefix = team.project.exec_in("db")
    psql = f"{prefix} psql -U postgres -v ON_ERROR_STOP=1 -qAt"

    team.run(
        psql,
        stdin=f"DROP DATABASE IF EXISTS copy; CREATE DATABASE copy; DROP TABLE IF EXISTS orders;\n"
        f"CREATE TABLE orders AS SELECT n, md5(n::text) FROM generate_series(1, {ROWS}) n;\n",
    )
    team.run(f"{prefix} pg_dump -U postgres --table orders >dump.sql")
    team.run(f"{psql} copy <dump.sql")

    count = team.run(f"{psql} copy", stdin="SELECT count(*) FROM orders;").stdout.strip()
    if count != str(ROWS):
        team.history.fail(
            "Data",
            f"the dump and its restore have succeeded, but {count} of {ROWS} rows have arrived",
        )
