#!/usr/bin/env python3
"""Prints the licence texts that a release must ship: those of Ursa, Envoy, the scripts of the web pages, and the crates in the programs.

  licences.py TRIPLE        build.sh calls it, at the root of the repository

A text that several crates share is printed once. For a crate without a licence file, it prints the declared licence and authors.
"""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

NAMES = re.compile(r"(licen[cs]e|copying|copyright|notice|unlicense)", re.IGNORECASE)


def cargo(*words: str) -> str:
    return subprocess.check_output(["cargo", *words, "--locked"], text=True)


def crates(triple: str) -> Iterator[tuple[str, str]]:
    """Yields each licence text of each crate, with the crate's name and version."""
    tree = cargo("tree", "--target", triple, "--edges", "normal,no-proc-macro", "--prefix", "none", "--format", "{p}")
    used = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
    for crate in json.loads(cargo("metadata", "--format-version=1", "--filter-platform", triple))["packages"]:
        if not crate["source"] or (crate["name"], crate["version"]) not in used:
            continue
        # Crates that bundle a C library have its licence in a folder below.
        folder = Path(crate["manifest_path"]).parent
        files = sorted(path for path in folder.rglob("*") if NAMES.match(path.name) and path.is_file() and path.suffix != ".rs")
        declared = f"Licence: {crate['license']}. Authors: {', '.join(crate['authors']) or crate['repository']}"
        for text in [path.read_text(errors="replace") for path in files] or [declared]:
            yield f"{crate['name']} {crate['version']}", text


def main(triple: str) -> None:
    own = Path("LICENSE").read_text()
    scripts = [(name, Path("shared/gui/files", name).read_text().split("*/")[0]) for name in ("preact.js", "dagre.js")]
    users: dict[str, dict[str, None]] = {}
    for name, text in [("Ursa", own), ("Envoy (Copyright The Envoy Project Authors)", own), *scripts, *sorted(crates(triple))]:
        users.setdefault(text.strip(), {})[name] = None
    for text, names in users.items():
        print("=" * 80, *names, "=" * 80, text, "", sep="\n")


if __name__ == "__main__":
    match sys.argv:
        case [_, triple]:
            main(triple)
        case _:
            sys.exit(__doc__)
