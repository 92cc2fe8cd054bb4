#!/usr/bin/env bash
# Prints Ursa's version, which the workspace's Cargo.toml defines, or sets a new one.
#
#   version.sh [MAJOR.MINOR.PATCH]
#
# Note:  a new version is also written where it cannot be derived: Cargo.lock, the charts, and the image names in the manual.
#        chaos-tests/fences checks that they agree.
set -euo pipefail
number='(0|[1-9][0-9]*)'
[[ $# = 0 || $* =~ ^$number\.$number\.$number$ ]] || { sed -n '2,/^set/s/^# \{0,1\}//p' "$0" >&2; exit 2; }
cd "$(dirname "${BASH_SOURCE[0]}")/.."
package='/^\[workspace\.package\]/,/^\[/'

if [ $# = 1 ]; then
  sed -i "${package}s/^version = .*/version = \"$1\"/" Cargo.toml
  sed -i -E "s/^(version|appVersion): .*/\1: $1/" deploy/charts/*/Chart.yaml deploy/monitoring/Chart.yaml
  image='(/ursa(-proxy)?):[0-9]+\.[0-9]+\.[0-9]+'
  grep -rlE "$image" README.md docs | xargs sed -i -E "s|$image|\1:$1|g"
  cargo update --quiet --workspace
fi
sed -n "${package}s/^version = \"\(.*\)\"/\1/p" Cargo.toml
