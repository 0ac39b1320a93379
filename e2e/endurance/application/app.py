"""The team's application: `app.py serve`, `app.py work` and `app.py migrate`.

It acknowledges a write only when that is on a disk. It stops gracefully, and connects to its
databases again. release.json has the version of the code, its defect, and the migrations. The
variable DEFECT replaces that defect.
"""

import contextlib
import http.server
import json
import os
import signal
import socketserver
import sys
import threading
import time

import psycopg2
import redis

with open(os.path.join(os.path.dirname(__file__), "release.json")) as file:
    RELEASE = json.load(file)
RELEASE["defect"] = os.environ.get("DEFECT") or RELEASE["defect"]
UPLOADS = "/uploads"
# Jobs are due after this many seconds, so the queue is never empty.
JOB_DELAY = 20

cache = redis.Redis(os.environ["CACHE_HOST"], socket_timeout=3, socket_connect_timeout=3)
idle_connections = []


def connect():
    connection = psycopg2.connect(
        host=os.environ["DATABASE_HOST"],
        user="postgres",
        connect_timeout=3,
        password=os.environ["DATABASE_PASSWORD"],
        tcp_user_timeout=3000,
        keepalives_idle=2,
        keepalives_interval=1,
    )
    connection.autocommit = True
    return connection


def execute(connection, statement, *values):
    with connection.cursor() as cursor:
        cursor.execute(statement, values)
        return cursor.fetchall() if cursor.description else None


def query(statement, *values):
    """Runs a statement that can be repeated, on an idle connection or else on a new one."""
    try:
        connection = idle_connections.pop()
        rows = execute(connection, statement, *values)
    except (IndexError, psycopg2.OperationalError, psycopg2.InterfaceError):
        connection = connect()
        rows = execute(connection, statement, *values)
    idle_connections.append(connection)
    return rows


def numbers(table):
    return [number for (number,) in query(f"SELECT number FROM {table}")]


def write_file(number):
    with open(f"{UPLOADS}/{number}", "w") as file:
        file.write(f"upload {number}\n")
        file.flush()
        os.fsync(file.fileno())

    directory = os.open(UPLOADS, os.O_RDONLY)
    os.fsync(directory)
    os.close(directory)


def intact_files():
    def is_intact(name):
        with open(f"{UPLOADS}/{name}") as file:
            return file.read() == f"upload {name}\n"

    return [int(name) for name in os.listdir(UPLOADS) if name.isdigit() and is_intact(name)]


WRITERS = {
    "rows": lambda number: query("INSERT INTO rows VALUES (%s) ON CONFLICT DO NOTHING", number),
    "jobs": lambda number: cache.zadd("jobs", {number: time.time() + JOB_DELAY}),
    "files": write_file,
}
READERS = {
    "": lambda: {"version": RELEASE["version"], "greeting": os.environ["GREETING"]},
    "rows": lambda: numbers("rows"),
    # The queue is read first, because the worker moves jobs from there to the table.
    "jobs": lambda: [int(number) for number in cache.zrange("jobs", 0, -1)] + numbers("jobs"),
    "queue": lambda: [int(number) for number in cache.zrange("jobs", 0, -1)],
    "files": intact_files,
    "migrations": lambda: query(
        "SELECT version, attempts, is_done FROM migrations ORDER BY version"
    ),
    "database": lambda: int(query("SHOW server_version_num")[0][0]) // 10000,
}


class Handler(http.server.BaseHTTPRequestHandler):
    timeout = 10

    def do_GET(self):
        if self.path == "/health":
            self.respond(200, "ok")
        else:
            self.answer(READERS[self.path[1:]])

    def do_PUT(self):
        _, kind, number = self.path.split("/")
        self.answer(lambda: WRITERS[kind](int(number)))

    def answer(self, action):
        if RELEASE["defect"] == "errors":
            return self.respond(500, "this release has a defect")
        try:
            self.respond(200, action())
        except (OSError, psycopg2.Error, redis.RedisError) as error:
            print(f"{self.command} {self.path}: {error}", flush=True)
            self.respond(500, str(error))

    def respond(self, status, value):
        body = json.dumps(value).encode()
        self.send_response(status)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def serve():
    if RELEASE["defect"] == "crash":
        sys.exit("this release has a defect")
    if RELEASE["defect"] == "hang":
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        signal.pause()

    socketserver.ThreadingTCPServer.allow_reuse_address = True
    # Closing the server waits for the requests that it has accepted.
    with socketserver.ThreadingTCPServer(("", 8000), Handler) as server:
        signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
        server.serve_forever(poll_interval=0.2)


def work():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    while True:
        try:
            for number in cache.zrangebyscore("jobs", 0, time.time()):
                query("INSERT INTO jobs VALUES (%s) ON CONFLICT DO NOTHING", int(number))
                cache.zrem("jobs", number)
        except (psycopg2.Error, redis.RedisError) as error:
            print(error, flush=True)
        time.sleep(2)


def migrate():
    """Applies the missing migrations.

    Each has several transactions, and counts how often it was begun.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    while True:
        with contextlib.suppress(psycopg2.OperationalError):
            connection = connect()
            break
        time.sleep(0.5)

    execute(connection, "SELECT pg_advisory_lock(1)")
    execute(
        connection,
        "CREATE TABLE IF NOT EXISTS migrations "
        "(version int PRIMARY KEY, attempts int, is_done bool)",
    )
    done = execute(connection, "SELECT version FROM migrations WHERE is_done")
    for version, statements in enumerate(RELEASE["migrations"], 1):
        if (version,) in done:
            continue
        execute(
            connection,
            """INSERT INTO migrations VALUES (%s, 1, false)
            ON CONFLICT (version) DO UPDATE SET attempts = migrations.attempts + 1""",
            version,
        )
        for statement in statements:
            execute(connection, statement)
        execute(connection, "UPDATE migrations SET is_done = true WHERE version = %s", version)
        print(f"applied migration {version}", flush=True)


{"serve": serve, "work": work, "migrate": migrate}[sys.argv[1]]()
