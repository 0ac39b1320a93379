"""A web server that keeps entries in PostgreSQL."""

import contextlib

import psycopg2
from flask import Flask, request

web = Flask(__name__)


def query(statement: str, *values: str) -> list[str]:
    with contextlib.closing(psycopg2.connect("connect_timeout=5")) as database, database:
        cursor = database.cursor()
        cursor.execute(statement, values)
        return [value for (value,) in cursor]


@web.get("/")
def about() -> dict[str, list[str]]:
    return {"client": query("SHOW application_name"), "edition": query("TABLE edition")}


@web.route("/entries", methods=["GET", "POST"])
def entries() -> list[str]:
    if request.method == "POST":
        query("INSERT INTO entries VALUES (%s) RETURNING title", request.get_data(as_text=True))
    return query("TABLE entries")
