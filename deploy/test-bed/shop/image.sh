#!/usr/bin/env bash
# Gives a test cluster the image localhost/shop:1, which has this folder's program, the machine's Redis, and a shell.
#
#   image.sh N OUT
set -euo pipefail
# shellcheck source=deploy/test-bed/clusters/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../clusters/lib.sh"
[ $# = 2 ] || usage
out=$(realpath -m "$2")
root=$out/root

rm -rf "$root"
mkdir -p "$root"/{tmp,usr/bin}
go_for_tests -C "$HERE/../shop" build -o "$out/shop" .
for program in "$out/shop" "$(command -v busybox)" "$(command -v redis-server)" "$(command -v redis-cli)"; do
  cp -L "$program" "$root/usr/bin/"
  "$HERE/../../images/libraries.sh" "$root" "$program"
done
for applet in sh rm touch; do ln -s busybox "$root/usr/bin/$applet"; done
"$HERE/../../images/image.py" "$out/shop.tar" localhost/shop:1 "$root" 0 shop serve
"$HERE/in.sh" "$1" ctr images import "$out/shop.tar" >/dev/null
