"""PostgreSQL with a declared migration, a built service, a secret and an internal network."""

from typing import Any

from stacks.stack import Edit, Stack


class Postgres(Stack):
    name = "postgres"
    service = "db"
    paths = ("/var/lib/postgresql/data", "/var/lib/postgresql/data/PG_VERSION")
    image = Edit("postgres:15.1", "postgres:15.2")
    variable = Edit("PGAPPNAME: books", "PGAPPNAME: accounts")
    file = Edit("'first'", "'second'", "migrations/schema.sql")
    reader = "migrate"
    fault = Edit("/migrations/schema.sql", "/migrations/missing.sql")

    def records(self) -> list[str]:
        return self.http(8002, "/entries").json()

    def add(self, record: str) -> None:
        self.http(8002, "/entries", record)

    def answers(self) -> dict[str, Any]:
        about = self.http(8002, "/").json()
        return {"variable": about["client"], "file": about["edition"]}
