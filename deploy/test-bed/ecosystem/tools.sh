#!/usr/bin/env bash
# Builds Flagger, Argo Rollouts and an OpenTelemetry Collector from their Go modules, and gives test clusters their images.
#
#   tools.sh OUT N...        `make test-ecosystem` calls it
#
# In:    PROMETHEUS_BIN, a static Prometheus that can discover Pods.
# Out:   the images localhost/NAME:1 of flagger, argo-rollouts, collector and prometheus. OUT/flagger, OUT/argo-rollouts, OUT/argo-cd and
#        OUT/gateway-api link to the modules, which have the charts and manifests. Without a cluster's number, it only makes the links.
set -euo pipefail
# shellcheck source=deploy/test-bed/clusters/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../clusters/lib.sh"
[ $# -ge 1 ] || usage
out=$(realpath -m "$1")
shift
mkdir -p "$out"

# link NAME MODULE@VERSION
link() { ln -sfn "$(go -C / mod download -json "$2" | jq -er .Dir)" "$out/$1"; }
link flagger github.com/fluxcd/flagger@v1.44.0
link argo-rollouts github.com/argoproj/argo-rollouts@v1.9.0
link argo-cd github.com/argoproj/argo-cd/v3@v3.4.3
link gateway-api sigs.k8s.io/gateway-api@v1.6.0
[ $# != 0 ] || exit 0

images=$out/images
rm -rf "$images"
mkdir -p "$images"/{flagger/usr/bin,argo-rollouts,collector,prometheus/bin}
go_for_tests -C "$out/flagger/" build -o "$images/flagger/flagger" ./cmd/flagger
go_for_tests -C "$out/argo-rollouts/" build -o "$images/argo-rollouts/argo-rollouts" ./cmd/rollouts-controller
go_for_tests -C "$HERE/../ecosystem/collector" build -o "$images/collector/collector" .
cp -L "$PROMETHEUS_BIN" "$images/prometheus/bin/prometheus"
# The probes of Flagger's chart run wget, with a timeout that Debian's BusyBox lacks.
cp -L "$(command -v busybox)" "$images/flagger/usr/bin/"
printf '#!/usr/bin/busybox sh\nexec busybox wget -q --spider http://127.0.0.1:8080/healthz\n' >"$images/flagger/usr/bin/wget"
chmod +x "$images/flagger/usr/bin/wget"

for image in flagger=10001 argo-rollouts=999 collector=10001 bin/prometheus=0; do
  program=${image%=*} && name=${program##*/}
  ENTRYPOINT=1 "$HERE/../../images/image.py" "$images/$name.tar" "localhost/$name:1" "$images/$name" "${image#*=}" "/$program"
  for n; do "$HERE/in.sh" "$n" ctr images import "$images/$name.tar" >/dev/null; done
done
