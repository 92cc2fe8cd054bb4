#!/usr/bin/env bash
# Pushes the images of a release to a registry, each as one name for all its architectures.
#
#   publish.sh FILES PREFIX [OPTION...]        options are those of `buildah manifest push`, such as --tls-verify=false
#
# In:    buildah, after `buildah login`. PREFIX is the one that `make release` was given, such as registry.example.com/mesh/.
set -euo pipefail
[ $# -ge 2 ] || { sed -n '2,/^set/s/^# \{0,1\}//p' "$0"; exit 2; }
command -v buildah >/dev/null || { echo "publish.sh: buildah is missing: sudo apt-get install -y buildah" >&2; exit 1; }
cd "$1"
sha256sum --check --quiet --strict SHA256SUMS
version=$(ls ursa-image_*.tar | head -1 | cut -d_ -f2)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# A storage of its own, which also works in a container.
manifest() { buildah --root "$work/root" --runroot "$work/run" --storage-driver vfs manifest "$@"; }

for image in ursa ursa-proxy; do
  manifest create "$image" >/dev/null
  for file in "$image"-image_*.tar; do manifest add "$image" "oci-archive:$PWD/$file" >/dev/null; done
  manifest push --all --quiet "${@:3}" "$image" "docker://$2$image:$version"
  echo "$2$image:$version"
done
