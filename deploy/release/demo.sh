#!/bin/sh
# In the archive of the programs, this is what `make demo` is in the repository. Options: ./demo.sh --help
cd "$(dirname "$0")" && exec bin/demo --envoy "$PWD/bin/envoy" "$@"
