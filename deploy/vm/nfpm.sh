#!/usr/bin/env bash
# Prints the path of nfpm, which writes .deb and .rpm packages. The first call builds it from its Go module into ~/.cache/ursa/tools.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=.ci/lib.sh
source "$here/../../.ci/lib.sh"
cd "$here/nfpm"
nfpm=$CACHE/tools/nfpm-$(sed -n 's/.*goreleaser\/nfpm\/v2 v\([^ ]*\).*/\1/p' go.mod)
# Another clone may be building it.
[ -x "$nfpm" ] || { mkdir -p "$CACHE/tools" && exec 9>"$nfpm.lock" && flock 9; }
if [ ! -x "$nfpm" ]; then
  command -v go >/dev/null || { echo "nfpm needs Go, which is missing: https://go.dev/doc/install" >&2 && exit 1; }
  echo "Building nfpm. The first time this takes about two minutes." >&2
  CGO_ENABLED=0 download go build -mod=readonly -buildvcs=false -trimpath -o "$nfpm.new" github.com/goreleaser/nfpm/v2/cmd/nfpm
  mv "$nfpm.new" "$nfpm"
fi
echo "$nfpm"
