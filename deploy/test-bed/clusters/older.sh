#!/usr/bin/env bash
# Installs the servers of the oldest Kubernetes that the charts accept, for `KUBERNETES=1.30 up.sh`.
#
#   older.sh
#
# In:    micromamba, and conda-forge, once. Its ready programs save a second build of Kubernetes.
# Out:   $OLDER_BIN. etcd, CoreDNS, kubectl and Helm remain those of build.sh.
set -euo pipefail
# shellcheck source=deploy/test-bed/clusters/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
# shellcheck source=.ci/lib.sh
source "$HERE/../../../.ci/lib.sh"
package=kubernetes-server=$OLDER.3=haa56f51_0
folder=${OLDER_BIN%/bin}

mkdir -p "$TOP"
exec 9>"$folder.lock"
flock 9
[ "$(cat "$folder/installed" 2>/dev/null)" != "$package" ] || exit 0
command -v micromamba >/dev/null || die "Kubernetes $OLDER comes from conda-forge: install micromamba"
rm -rf "$folder"
download micromamba create --quiet --yes --prefix "$folder" --override-channels --channel conda-forge "$package"
echo "$package" >"$folder/installed"
