#!/usr/bin/env bash
# Ends test clusters and removes what they left, except programs, images and (with KEEP=1) their state and logs.
#
#   down.sh [N...]    without a number, all of them
#   down.sh Nb        cuts the power of cluster N's second node: it sends no last packet, and keeps its disk for `up.sh Nb`
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
as_root "$@"

all=("$@")
[ $# -gt 0 ] || mapfile -t all < <(ls "$TOP/state" 2>/dev/null | tr -d c)   # c1 -> 1
for n in "${all[@]}"; do
  cluster "$n"
  [ ! -d "$STATE/b" ] || "$HERE/down.sh" "${N}b"
  [ ! "$SECOND" ] || ip -n "$LAN_NS" link set "$NAME" down 2>/dev/null || true
  if pid=$(node_pid); then
    kill -KILL "$pid"                        # the node's first process: the kernel ends the others
  fi
  # The link by itself: a namespace's own links go some time after it.
  ip -n "$LAN_NS" link del "$NAME" 2>/dev/null || true
  ip netns del "$NS" 2>/dev/null || true
  # They are empty once the last process is gone. The deepest folder goes first.
  while read -r path; do
    for _ in {1..100}; do
      [ -d "$path" ] || break
      find "$path" -depth -type d -exec rmdir {} + 2>/dev/null || sleep 0.1
    done
    [ ! -d "$path" ] || die "cluster $N: something still runs in $path"
  done < <(cat "$STATE/cgroups" 2>/dev/null)
  [ "${KEEP:-}" ] || [ "$SECOND" ] || rm -rf --one-file-system "$STATE"
done

# The network between them goes with the last one, unless somebody else has joined it.
if [ -e "/run/netns/$LAN_NS" ] && links=$(ip -n "$LAN_NS" -o link show master lan) && [ -z "$links" ] && [ -z "$(ip netns pids "$LAN_NS")" ]; then
  ip netns del "$LAN_NS"
  ip route del unreachable "$RANGE" 2>/dev/null || true
  ip -6 route del unreachable "$RANGE6" 2>/dev/null || true
  rmdir /tmp/hostpath_pv 2>/dev/null || true   # node.sh mounts something there
fi
