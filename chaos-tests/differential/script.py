"""What the Python programs share: the script of a call, bodies, and the loop of a client."""

import hashlib
import os
import sys
import threading
import time
import urllib.parse
from collections.abc import Callable, Iterable, Iterator

LINE = bytes(97 + i % 26 for i in range(250)) + b"\n"
PIECE = LINE * 256


class Script:
    def __init__(self, query: str) -> None:
        self.query = query
        self.fields = dict(urllib.parse.parse_qsl(query))

    def __getitem__(self, name: str) -> int:
        return int(self.fields.get(name, -1))

    def pause(self, name: str, before: int, after: int) -> None:
        """Sleeps if the pause of this name lies between two offsets of a body."""
        if before <= self[name + "At"] < after:
            time.sleep(self[name + "Ms"] / 1000)

    def pieces(self, size: int, pause: str) -> Iterator[bytes]:
        for at in range(0, size, len(PIECE)):
            piece = PIECE[: size - at]
            self.pause(pause, at, at + len(piece))
            yield piece

    def digest(self, pieces: Iterable[bytes], pause: str) -> str:
        size, sha = 0, hashlib.sha256()
        for piece in pieces:
            sha.update(piece)
            self.pause(pause, size, size + len(piece))
            size += len(piece)
        return f"{size}:{sha.hexdigest()}"

    def report(self, text: str) -> None:
        os.write(1, f"{self.fields['id']} {' '.join(text.split())}\n".encode())


def run_client(call: Callable[[str, Script], str]) -> None:
    def run(url: str) -> None:
        script = Script(urllib.parse.urlsplit(url).query)
        try:
            script.report(call(url, script))
        except Exception as error:
            script.report(f"- - - {error!r}")

    for line in sys.stdin:
        threading.Thread(target=run, args=[line.strip()], daemon=True).start()
