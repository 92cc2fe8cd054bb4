#!/usr/bin/env bash
# Tells whether this machine can have a test bed at all. A missing package or a failed download is no reason: both can be mended.
#
#   possible.sh clusters | machines
#
# Out:   exit 0 if it can. Otherwise the reason, and exit 3.
set -euo pipefail
cannot() { echo "$*" && exit 3; }

[ "$(uname -m)" = x86_64 ] || cannot "the test ${1:?} run only on x86-64"
root=()
[ "$(id -u)" = 0 ] || root=(sudo ${CI:+--non-interactive})
"${root[@]}" unshare --mount --net true 2>/dev/null || cannot "the test $1 need root, with the right to make namespaces"
