#!/usr/bin/env bash
# Copies the loader and the libraries that programs of this machine need into the folder of an image. A static program needs none.
#
#   libraries.sh ROOT PROGRAM...
#
# Note:  all libraries go beside the C library. This machine may find one through /etc/ld.so.cache, such as the libgcc_s of a second
#        compiler, but an image has no such file: ld.so(8).
set -euo pipefail
[ $# -ge 2 ] || { sed -n '2,/^set/s/^# \{0,1\}//p' "$0"; exit 2; }
root=$1
for program in "${@:2}"; do
  listing=$(LC_ALL=C ldd "$program" 2>/dev/null) || continue
  libc=$(awk '$1 == "libc.so.6" { print $3 }' <<<"$listing")
  while read -r name arrow file _; do
    if [[ $arrow == '=>' && $file != /* ]]; then
      echo "libraries.sh: $program needs $name, which this machine lacks" >&2
      exit 1
    elif [[ $name == /* ]]; then
      install -D "$name" "$root$name"
    elif [[ $arrow == '=>' ]]; then
      install -D "$file" "$root${libc%/*}/$name"
    fi
  done <<<"$listing"
done
