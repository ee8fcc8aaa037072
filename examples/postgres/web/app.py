"""A guestbook. POST adds the request's body as an entry, and GET lists all entries."""

import signal
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg

MAX_ENTRY_BYTES = 1000


def connect():
    # libpq reads PGHOST, PGUSER and PGPASSWORD from the environment.
    return psycopg.connect(connect_timeout=5)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        # The health check leaves the database out, because restarting this process would not repair it.
        if self.path == "/health":
            self.respond("ok\n")
            return

        with connect() as database:
            rows = database.execute("SELECT entry FROM entries ORDER BY id").fetchall()
        self.respond("".join(f"{entry}\n" for (entry,) in rows))

    def do_POST(self):
        length = int(self.headers.get("Content-Length", 0))
        if not 0 < length <= MAX_ENTRY_BYTES:
            self.send_error(400, f"An entry has 1 to {MAX_ENTRY_BYTES} bytes")
            return

        entry = self.rfile.read(length).decode()
        with connect() as database:
            database.execute("INSERT INTO entries (entry) VALUES (%s)", [entry])
        self.respond("saved\n")

    def respond(self, text):
        body = text.encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if sys.argv[1:] == ["migrate"]:
    with connect() as database:
        database.execute("CREATE TABLE IF NOT EXISTS entries (id serial PRIMARY KEY, entry text NOT NULL)")
else:
    # The first process of a container ignores SIGTERM unless it has a handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    ThreadingHTTPServer(("", 8000), Handler).serve_forever()
