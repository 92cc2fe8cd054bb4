# shellcheck shell=bash
# The commands of ecosystem.rs. They run in the folder WORK. TOOLS has what deploy/test-bed/ecosystem/tools.sh has made.
# shellcheck source=chaos-tests/cluster/first-hour/functions.sh
source "$REPOSITORY/chaos-tests/cluster/first-hour/functions.sh"
OWN=$REPOSITORY/chaos-tests/cluster/ecosystem
west() { kubectl --context west -n shop "$@"; }

# The clusters reach no chart repository and no registry, so the guide's command gets the chart of Flagger's module, and local images.
helm() {
  local chart=(flagger --repo https://flagger.app)
  [ "${*:3:3}" != "${chart[*]}" ] || set -- "${@:1:2}" "$TOOLS/flagger/charts/flagger" "${@:6}" \
    --set image.repository=localhost/flagger,image.tag=1,prometheus.image=localhost/prometheus:1
  command helm "$@"
}

install_argo_rollouts() {
  kubectl create namespace argo-rollouts
  sed 's|image: .*/argo-rollouts:.*|image: localhost/argo-rollouts:1|; /imagePullPolicy: Always/d' "$TOOLS/argo-rollouts/manifests/install.yaml" |
    kubectl -n argo-rollouts apply --server-side -f - >/dev/null
  kubectl -n argo-rollouts rollout status deployment --timeout 5m
}

prepare_clusters() {
  local zone
  ln -sfn "$REPOSITORY/deploy" deploy
  for zone in east west; do
    kubectl --context $zone apply --server-side -f "$TOOLS/gateway-api/config/crd/standard" >/dev/null
    kubectl --context $zone create namespace shop
  done
}

# stock HASH: starts Pods as a ReplicaSet of Argo Rollouts has them.
stock() {
  west apply -f - <<YAML
apiVersion: apps/v1
kind: Deployment
metadata: { name: stock-$1 }
spec:
  selector: { matchLabels: &labels { app: stock, rollouts-pod-template-hash: $1 } }
  template:
    metadata: { labels: *labels }
    spec:
      containers:
        - name: stock
          image: localhost/shop:1
          command: [shop, serve]
          ports: [{ containerPort: 8080 }]
          readinessProbe: { httpGet: { path: /healthz, port: 8080 }, periodSeconds: 2, timeoutSeconds: 5 }
YAML
  west rollout status "deployment/stock-$1" --timeout 5m
}

# Here `cart` has one Deployment without a color, and `frontend` also calls west.
start_application() {
  check_out >/dev/null
  sed -i 's/cart-blue/cart/; s/, color: blue//' git/cart.yaml git/cart-blue.yaml
  sed -i 's|^\( *\)- cart=.*|&\n\1- orders=http://orders.shop.svc.west.mesh.local|' git/frontend.yaml
  kubectl apply -f git/frontend.yaml -f git/cart.yaml -f git/cart-blue.yaml -f git/pay.yaml -f git/traefik.yaml
  kubectl create namespace others
  west apply -f "$OWN/west.yaml"
  stock old
  rolled_out
  west rollout status deployment --timeout 5m
}

LOCAL=(cart=http://traefik.traefik/cart pay=http://traefik.traefik/pay orders=http://traefik.traefik/orders)
REMOTE=(remote-cart=http://cart.shop.svc.east.mesh.local remote-pay=grpc://pay.shop.svc.east.mesh.local:9000 stock=http://stock)

call_everything() {
  kubectl -n traefik exec deploy/traefik -- shop call "${LOCAL[@]#*=}"
  west exec deploy/orders -c orders -- shop call "${REMOTE[@]#*=}"
}

start_callers() {
  start_caller visitor "${LOCAL[@]}"
  west run remote --image localhost/shop:1 --command -- shop visit "${REMOTE[@]}"
  west wait --for condition=Ready pod/remote --timeout 5m
}

# in_caller NAME COMMAND ARGUMENT...: runs a command of kubectl for the container of a caller.
in_caller() { if [ "$1" = remote ]; then west "$2" "$1" -c "$1" "${@:3}"; else others "$2" "$1" -c "$1" "${@:3}"; fi; }
report() { in_caller "$1" exec -- busybox wget -qO- http://127.0.0.1:8080/report; }

# `lock` needs two minutes of calls.
lock_when_ready() {
  until ursactl lock shop --dry-run >/dev/null 2>&1; do sleep 5; done
  ursactl lock shop --bake 10s
  ! kubectl -n traefik exec deploy/traefik -- shop call http://cart.shop
}

# Releases `stock` with the writes of Argo Rollouts and its Gateway API plugin, which has no Go module that the tests could build.
# Source: `setHTTPRouteWeight` in the plugin's pkg/plugin/httproute.go, and `ensureSVCTargets` in Argo Rollouts' rollout/service.go.
imitate_argos_plugin() {
  select_new() { west patch service "$1" -p '{"spec": {"selector": {"rollouts-pod-template-hash": "new"}}}'; }
  weigh() {
    west get httproute stock -o json | jq --argjson weight "$1" '.spec.rules[0].backendRefs |= [.[0] + {weight: (100 - $weight)}, .[1] + {$weight}]' |
      west replace -f -
  }
  until_new() { until [[ $(in_caller remote exec -- shop call http://stock) == *stock-new* ]]; do :; done; }
  stock new
  select_new stock-canary
  for weight in 20 50 100; do weigh $weight && until_new; done
  select_new stock-stable
  weigh 0
  west delete deployment stock-old --cascade=foreground
  until_new
}

# release_cart VERSION: changes the Deployment, and prints how Flagger's analysis has ended.
release_cart() {
  phase() { shop get canary cart -o 'jsonpath={.status.phase}'; }
  shop set env deployment/cart "RELEASE=$1"
  until [ "$(phase)" = Progressing ]; do sleep 2; done
  until [[ $(phase) =~ ^(Succeeded|Failed)$ ]]; do sleep 2; done
  shop get deployment cart-primary -o 'jsonpath={.spec.template.spec.containers[0].env[0].value}' | grep -x good
  echo "cart has $(phase)"
}

# release_pay VERSION: changes the Deployment, and prints how the Rollout has ended.
release_pay() {
  state() { shop get rollout pay -o "jsonpath={.status.$1}"; }
  local before
  before=$(state currentPodHash)
  shop set env deployment/pay "RELEASE=$1"
  until [ "$(state currentPodHash)" != "$before" ] && [ "$(state phase)" = Progressing ]; do sleep 2; done
  until [[ $(state phase) =~ ^(Healthy|Degraded)$ ]] && [ "$(state blueGreen.activeSelector)" = "$(state stableRS)" ]; do sleep 2; done
  shop get replicaset "pay-$(state stableRS)" -o 'jsonpath={.spec.template.spec.containers[0].env[0].value}' | grep -x good
  echo "pay is $(state phase)"
}

# Prints the last checks that have failed.
reasons() {
  kubectl -n flagger-system logs deployment/flagger | jq -r 'select(.msg | startswith("Halt")).msg' | tail -n 1
  shop get rollout pay -o 'jsonpath={.status.message}{"\n"}'
}

# Gets the canary's cookie as a browser would, and prints how many calls with it reach the canary.
cookie_keeps_the_canary() {
  call() { shop exec deploy/frontend -c frontend -- busybox wget -qSO- --post-data a "$@" http://cart 2>&1; }
  local cookie
  shop wait canary/cart --for 'jsonpath={.status.canaryWeight}=20' --timeout 5m
  until cookie=$(call | grep -o 'cart-canary=[a-zA-Z]*'); do :; done
  echo "$(for _ in {1..10}; do call --header "Cookie: $cookie"; done | grep '^cart-' | grep -vc primary) of 10"
}

# prometheus QUERY: prints the query's only value.
prometheus() {
  kubectl get --raw "/api/v1/namespaces/flagger-system/services/flagger-prometheus:9090/proxy/api/v1/query?query=$(jq -rn --arg q "$1" '$q | @uri')" |
    jq -er '.data.result[0].value[1]'
}

query_of_keda() {
  prometheus "$(cd "$REPOSITORY" && sed -n 's/^ *query: //p' docs/how-do-i.md) > 1" && echo "calls a second"
}

# Otherwise the next analysis could fail by the calls of the last release.
until_failures_leave_the_window() {
  until [ "$(prometheus 'sum(rate(ursa_client_requests_total{outcome="failed"}[1m]))')" = 0 ]; do sleep 2; done
}

# Each failed call has the bad release's own message, and each target that it serves has such calls.
only_the_release_has_failed() {
  local caller target
  for caller in visitor remote; do in_caller $caller logs --since-time "$(cat failing-since)"; done >failures
  if grep -v 'the bad release has failed' failures; then return 1; fi
  for target in cart pay remote-pay; do grep -c "[0-9] $target " failures; done
}

start_tracing() {
  local endpoint=OTEL_EXPORTER_OTLP_ENDPOINT=http://otel-collector.observability:4317 zone
  for zone in east west; do
    kubectl --context $zone apply -f "$OWN/collector.yaml"
    kubectl --context $zone -n observability rollout status deployment --timeout 5m
  done
  shop apply -f "$OWN/gateway.yaml"
  shop set env deployment/frontend $endpoint OTEL_SERVICE_NAME=frontend.shop
  west set env deployment/orders $endpoint OTEL_SERVICE_NAME=orders.shop
  shop wait --for condition=Programmed gateway/edge --timeout 5m
  shop rollout status deployment/frontend --timeout 5m
  west rollout status deployment/orders --timeout 5m
  ursactl allow edge-ursa.shop frontend.shop
}

# spans TRACE PARENT: prints the service of each span below PARENT, with the zone of a proxy's span.
spans() {
  local zone
  for zone in east west; do kubectl --context $zone -n observability logs deployment/otel-collector; done | awk -v trace="$1" -v at="$2" '
    /-> service.name: / { service = $3; gsub(/^Str\(|\)$/, "", service) }
    $1 == "Trace" && $2 == "ID" { own = $4 == trace }
    own && $1 == "Parent" { parent = $4 }
    own && $1 == "ID" { child[parent] = $3; name[parent] = service }
    own && /-> kuma.zone: / { gsub(/^Str\(|\)$/, "", $3); name[parent] = name[parent] " in " $3 }
    END { for (; at in child; at = child[at]) path = path (path ? " > " : "") name[at]; print path }'
}

# Sends one request with a trace of its own to the gateway, and prints its spans when the last ones have arrived.
trace_one_request() {
  local trace parent=00f067aa0ba902b7 address
  trace=$(openssl rand -hex 16) address=$(shop get gateway edge -o 'jsonpath={.status.addresses[0].value}')
  until curl -sf -d a "http://$address/orders"; do sleep 1; done
  # The next request of each open connection still has the settings from before the MeshTrace.
  curl -sSf -d a "http://$address/orders?[1-50]" >/dev/null
  curl -sSf -d a -H "traceparent: 00-$trace-$parent-01" "http://$address/orders"
  for _ in {1..60}; do
    [[ $(spans "$trace" $parent) != *'in west > orders.shop' ]] || break
    sleep 1
  done
  spans "$trace" $parent
}
