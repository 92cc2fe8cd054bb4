#!/usr/bin/env bash
# Checks Ursa's installer on both releases of Debian: all of it on 12, with docs/start/install-global.md, and on 13 what differs there.
#
#   all.sh PROGRAMS ENVOY [OUT]        `make test-vm` calls it
#
# Out:   last line `N passed, N failed`. Exit 0 if every script ran checks and none failed. A file system that cannot be made is a failure.
# Note:  SUITE=trixie runs test.sh on that release alone. SCRIPT=refusal.sh runs that script alone.
set -uo pipefail
: "${LAN_NS:=vm-test}" "${LAN:=198.18.99}"
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[ $# -ge 2 ] || usage
as_root "$@"
mkdir -p "${3:-target/test-vm}"
out=$(cd "${3:-target/test-vm}" && pwd)
passed=0 failed=0

# run SCRIPT SUITE
run() {
  local p=0 f=0 status
  printf '\n--- %s on %s\n' "$1" "$2"
  if ! "$HERE/build.sh" "$2" >"$out/$2.log" 2>&1; then
    printf 'FAILED  the file system of %s cannot be made:\n%s\n' "$2" "$(tail "$out/$2.log")"
    failed=$((failed + 1))
    return
  fi
  SUITE=$2 "$HERE/$1" "$programs" "$envoy" "$out/${1%.sh}" | tee "$out/${1%.sh}.log"
  status=${PIPESTATUS[0]}
  read -r p f < <(sed -n 's/^\([0-9]*\) passed, \([0-9]*\) failed$/\1 \2/p' "$out/${1%.sh}.log" | tail -n 1)
  [ "$status" = 0 ] && [ "${p:-0}" -gt 0 ] || [ "${f:-0}" -gt 0 ] || f=1
  passed=$((passed + ${p:-0})) failed=$((failed + ${f:-0}))
}

programs=$1 envoy=$2
export BUNDLES=$out/bundles
rm -rf "$BUNDLES"
if [ "${SUITE:-}${SCRIPT:-}" ]; then run "${SCRIPT:-test.sh}" "${SUITE:-bookworm}"; else run test.sh bookworm; run walk.sh bookworm; run release.sh trixie; fi
printf '\n%d passed, %d failed\n' "$passed" "$failed"
[ "$failed" = 0 ]
