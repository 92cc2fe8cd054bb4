"""The application that gunicorn serves."""

import http
import socket
import struct
import time
from collections.abc import Iterator
from wsgiref.types import StartResponse, WSGIEnvironment

from script import PIECE, Script


def application(environ: WSGIEnvironment, start_response: StartResponse) -> Iterator[bytes]:
    script = Script(environ["QUERY_STRING"])
    received = "unread"
    if script["early"] != 1:
        try:
            received = script.digest(iter(lambda: environ["wsgi.input"].read(len(PIECE)), b""), "serverRead")
        except OSError:
            received = "error"
        # gunicorn raises no error for a body that is shorter than its length.
        length = environ.get("CONTENT_LENGTH")
        if length and not received.startswith(f"{length}:"):
            received = "error"
    script.report(received)
    time.sleep(max(script["delay"], 0) / 1000)
    status = http.HTTPStatus(script["status"])
    start_response(f"{status} {status.phrase}", [("Content-Length", str(script["down"]))] if script.fields["framing"] == "length" else [])
    yield from script.pieces(script["breakAt"] if script["breakAt"] >= 0 else script["down"], "serverWrite")
    if script["breakAt"] >= 0:
        connection = environ["gunicorn.socket"]
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", script["reset"] == 1, 0))
        connection.close()
