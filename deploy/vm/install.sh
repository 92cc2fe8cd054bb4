#!/usr/bin/env bash
# Makes this machine a part of a mesh. Everything it needs is in this folder.
#
#   sudo ./install.sh --global              the first machine: the global control plane. It prints how the others join
#   sudo ./install.sh --token-file FILE     the others, by the token that an administrator gave you: a zone; a service, with --port, where it listens
#
# All options are those of `ursactl vm install`: ./install.sh --help
# Exit:  0 done, 1 failed, 2 wrong use, 3 a check refused and nothing was changed, 4 installed but not ready in time.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
refuse() { printf 'install.sh: %s\n' "$*" >&2; exit 3; }

# build.sh sets it.
MACHINE=x86_64
[ "$(uname -sm)" = "Linux $MACHINE" ] || refuse "this bundle is for Linux $MACHINE, and this is $(uname -sm): take the bundle for this machine"
(cd "$here" && sha256sum --check --quiet --strict SHA256SUMS) >&2 || refuse "the bundle is damaged: copy it here again"
# It also installs the package, once all checks have passed.
exec "$here/ursactl" vm install --bundle "$here" "$@"
