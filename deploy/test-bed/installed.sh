#!/usr/bin/env bash
# Installs the programs as somebody does who has no checkout, by `cargo install --git`, and runs the demo with them where nothing of this repository can be
# seen.
#
#   installed.sh PROGRAMS ENVOY [OUT]        `make test-install` calls it; PROGRAMS is the folder of `demo`
#
# In:    the last commit of this repository; what is not committed is not installed. PROFILE=debug takes less time to build.
#        SLACK=n multiplies the demo's time limits.
# Out:   OUT/demo/report.json; exit 0 if every program names the commit that it is made of, and the demo succeeds.
set -euo pipefail
[ $# -ge 2 ] || { sed -n '2,/^set/s/^# \{0,1\}//p' "$0"; exit 2; }
mkdir -p "${3:-target/installed}"
programs=$(cd "$1" && pwd) envoy=$(readlink -f "$2") out=$(cd "${3:-target/installed}" && pwd)
repository=$(git -C "$(dirname "${BASH_SOURCE[0]}")" rev-parse --show-toplevel)
commit=$(git -C "$repository" rev-parse --short=7 HEAD)

echo "== cargo install --git, at $commit"
[ "${PROFILE:-release}" = debug ] && profile=--debug || profile=
# One after the other: a program has the same libraries as if it were installed alone.
for package in ursactl ursa-global-cp ursa-zone-cp ursa-dataplane ursa-zone-ingress; do
  CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$out/target}" cargo install --locked --force --quiet $profile --git "file://$repository" --rev "$(git -C "$repository" rev-parse HEAD)" \
    --root "$out" "$package"
done
for program in ursactl global-cp zone-cp dataplane zone-ingress; do
  version=$("$out/bin/$program" --version)
  echo "   $version"
  [[ $version == *"commit $commit"* ]] || { echo "FAILED: $program does not name the commit $commit"; exit 1; }
done

echo "== the demo, with these programs"
away=$(mktemp -d "${TMPDIR:-/tmp}/ursa-installed.XXXXXX")
trap 'rm -rf "$away"' EXIT
cp "$out"/bin/* "$programs/demo" "$programs/echo-workload" "$away"
cp "$envoy" "$away/envoy"
# Empty folders hide the repository, and cargo's copy of it, from which the programs were compiled. Only the demo sees them.
result=0
# shellcheck disable=SC2016 # The inner shell expands them.
unshare --map-root-user --mount bash -euc '
  mount -t tmpfs none "$1"; mount -t tmpfs none "$2"; cd "$3"
  exec ./demo --check --slack "$4" --envoy ./envoy --out out' \
  demo "${CARGO_HOME:-$HOME/.cargo}/git" "$repository" "$away" "${SLACK:-1}" || result=$?
rm -rf "$out/demo"
cp -r "$away/out" "$out/demo"
exit "$result"
