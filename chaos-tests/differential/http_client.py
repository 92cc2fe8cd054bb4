"""A client with urllib, which sends `Connection: close`, and reads only after its upload."""

import urllib.error
import urllib.request

from script import PIECE, Script, run_client


def call(url: str, script: Script) -> str:
    request = urllib.request.Request(url, script.pieces(script["up"], "clientWrite") if script["up"] >= 0 else None)
    if script["up"] >= 0 and script["chunked"] != 1:
        request.add_header("Content-Length", str(script["up"]))
    try:
        response = urllib.request.urlopen(request, timeout=script["cancel"] / 1000 if script["cancel"] >= 0 else None)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        body = script.digest(iter(lambda: response.read(len(PIECE)), b""), "clientRead")
    return f"{response.status} {body} - -"


run_client(call)
