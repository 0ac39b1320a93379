"""Answers with its version, after a query to PostgreSQL and one to Redis."""

import http.server
import signal
import threading

import psycopg2
import redis

VERSION = b"version 0"

database = psycopg2.connect(host="db", user="postgres", password="benchmark")
database.autocommit = True
cache = redis.Redis("cache")


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        database.cursor().execute("SELECT 1")
        cache.incr("visits")
        self.send_response(200)
        self.end_headers()
        self.wfile.write(VERSION)


server = http.server.HTTPServer(("", 8000), Handler)
signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
server.serve_forever(poll_interval=0.02)
