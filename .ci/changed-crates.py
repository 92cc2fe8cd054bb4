#!/usr/bin/env python3
"""Prints the crates whose tests `make check` runs, one on each line.

    changed-crates.py BASE

These are the crates with a file that differs from the commit BASE, committed or not, and the crates whose tests cover that file.
"""

import subprocess
import sys
import tomllib
from pathlib import Path

# Files that all crates depend on.
WORKSPACE_FILES = {"Cargo.toml", "Cargo.lock", "clippy.toml", "rust-toolchain.toml", ".config/nextest.toml"}
# Folders, and the crates elsewhere whose tests cover them.
TESTED_ELSEWHERE = {
    "zone-cp/envoy": ["zone-cp"],
    "zone-cp/server": ["zone-cp"],
    "zone-cp/world": ["zone-cp"],
    "zone-cp/xds": ["zone-cp"],
    "ctl/client": ["ctl"],
    "ctl/installer": ["ctl"],
    "ctl/migrate": ["ctl"],
    "chaos-tests/bench": ["chaos-tests"],
    "chaos-tests/chaos": ["chaos-tests"],
    "chaos-tests/demo": ["chaos-tests"],
    "chaos-tests/harness": ["chaos-tests"],
    "shared/gui": ["chaos-tests"],
    "shared/store": ["chaos-tests/simulation"],
    "docs": ["ctl", "shared/rest"],
    "deploy/charts": ["global-cp", "zone-cp/kubernetes"],
    "deploy/demo": ["shared/rest"],
}


def git(*arguments: str) -> list[str]:
    """Runs a git command that prints file names, and returns them."""
    done = subprocess.run(["git", *arguments], stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode != 0:
        sys.exit("Name the commit to compare with: make check BASE=main")
    return [name for name in done.stdout.split("\0") if name]


def tested_folders(file: str, members: list[str]) -> list[str]:
    """Returns the folders of the crates whose tests cover the file."""
    if file in WORKSPACE_FILES:
        return members
    owners = sorted((member for member in members if Path(file).is_relative_to(member)), key=len)
    others = [crate for folder, crates in TESTED_ELSEWHERE.items() if Path(file).is_relative_to(folder) for crate in crates]
    return owners[-1:] + others


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    members: list[str] = tomllib.loads(Path("Cargo.toml").read_text())["workspace"]["members"]
    files = git("diff", "-z", "--name-only", "--no-renames", "--merge-base", sys.argv[1])
    files += git("ls-files", "-z", "--others", "--exclude-standard")
    for folder in sorted({folder for file in files for folder in tested_folders(file, members)}):
        print(tomllib.loads(Path(folder, "Cargo.toml").read_text())["package"]["name"])


if __name__ == "__main__":
    main()
