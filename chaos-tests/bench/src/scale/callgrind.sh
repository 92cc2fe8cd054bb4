#!/bin/sh
# Runs Envoy under Callgrind. `callgrind.rs` puts this script beside a link to Envoy and a folder for the profiles.
export PATH=/usr/local/bin:/usr/bin:/bin
here=$(dirname "$0")
case $1 in --version | --mode) exec "$here/real-envoy" "$@" ;; esac
exec valgrind --quiet --tool=callgrind --instr-atstart=no --separate-threads=yes --callgrind-out-file="$here/profiles/%p" "$here/real-envoy" "$@"
