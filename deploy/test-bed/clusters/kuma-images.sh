#!/usr/bin/env bash
# Gives a test cluster the images localhost/kuma-cp:test and localhost/kuma-dp:test. The second also serves as Kuma's init container.
#
#   kuma-images.sh N KUMA ENVOY OUT        KUMA is the program kuma-cp, with kuma-dp and kumactl beside it
#
# Note:  the images stay in OUT, and are made again when the programs change.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
cluster=${1:?usage: kuma-images.sh N KUMA ENVOY OUT} programs=$(dirname "$2") envoy=$3 out=$4

# take IMAGE FILE PATH: copies a program or library, with the libraries that it needs.
take() {
  install -D "$2" "$out/$1$3"
  "$here/../../images/libraries.sh" "$out/$1" "$2"
}

build=$(cat "$programs"/{kuma-cp,kuma-dp,kumactl} "$envoy" "${BASH_SOURCE[0]}" | cksum)
if [ "$(cat "$out/build" 2>/dev/null)" != "$build" ]; then
  rm -rf "${out:?}"/{build,kuma-cp,kuma-dp}
  take kuma-cp "$programs/kuma-cp" /usr/bin/kuma-cp
  take kuma-dp "$envoy" /usr/bin/envoy
  for file in "$programs"/{kuma-dp,kumactl} "$(command -v busybox)"; do take kuma-dp "$file" "/usr/bin/${file##*/}"; done
  for file in /usr/sbin/xtables-nft-multi /usr/lib/x86_64-linux-gnu/xtables/*; do take kuma-dp "$file" "$file"; done
  for name in ip{,6}tables{,-nft}{,-save,-restore}; do ln -s xtables-nft-multi "$out/kuma-dp/usr/sbin/$name"; done
  # Kuma's hook drains the sidecar with killall.
  ln -s busybox "$out/kuma-dp/usr/bin/killall"
  for image in kuma-cp kuma-dp; do
    mkdir -p "$out/$image"/{etc,tmp}
    printf '%s\n' root:x:0:0::/tmp: kuma-dp:x:5678:5678::/tmp: >"$out/$image/etc/passwd"
    ENTRYPOINT=1 "$here/../../images/image.py" "$out/$image.tar" "localhost/$image:test" "$out/$image" 5678 "$image"
    rm -r "${out:?}/$image"
  done
  echo "$build" >"$out/build"
fi
for image in "$out"/*.tar; do "$here/in.sh" "$cluster" ctr images import "$image" >/dev/null; done
