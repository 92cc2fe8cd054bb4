#!/usr/bin/env bash
# Gives the test clusters 1 and 2 the images that ../../kubernetes/check-upgrade.sh needs.
#
#   last-release.sh ENVOY OUT        `make test-upgrade` calls it, through test.sh
#
# In:    OLD_SOURCE and OLD_PROGRAMS, the folders with the source and the programs of the last release.
# Out:   localhost/ursa:old and localhost/ursa-proxy:old; localhost/apps:test, with a shell and the gRPC program of ../apps.
set -euo pipefail
# shellcheck source=deploy/test-bed/clusters/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[ $# = 2 ] || usage
rm -rf "$2"
mkdir -p "$2"/apps/{usr/bin,tmp}
out=$(realpath "$2")
# That script keeps each library's path, so they must be in the loader's own folder.
LD_LIBRARY_PATH=/lib/$HOSTTYPE-linux-gnu PREFIX=localhost/ TAG=old "${OLD_SOURCE:?}/deploy/images/build.sh" "${OLD_PROGRAMS:?}" "$out" "$1"
go_for_tests -C "$HERE/../apps" build -o "$out/apps/usr/bin/grpc" .
cp "$(command -v busybox)" "$out/apps/usr/bin/"
for applet in sh cat date grep httpd sleep timeout wget; do ln -s busybox "$out/apps/usr/bin/$applet"; done
"$HERE/../../images/image.py" "$out/apps.tar" localhost/apps:test "$out/apps" 0 sh
for n in 1 2; do
  for image in "$out"/*.tar; do "$HERE/in.sh" "$n" ctr images import "$image" >/dev/null; done
done
