# shellcheck shell=bash
# The commands of first_hour_application.rs. They run in the folder WORK, whose folder `git` has the manifests that Flux applies.
MANIFESTS=$REPOSITORY/chaos-tests/cluster/first-hour
shop() { kubectl -n shop "$@"; }
lab() { kubectl -n lab "$@"; }
others() { kubectl -n others "$@"; }

# Copies the application's manifests, and fills in what differs from run to run.
check_out() {
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -keyout tls.key -out tls.crt \
    -subj /CN=webhook -addext subjectAltName=DNS:webhook.shop.svc
  kubectl apply -f "$MANIFESTS/crds.yaml"
  kubectl wait --for condition=Established -f "$MANIFESTS/crds.yaml"
  cp -r "$MANIFESTS/git" .
  sed -i "s|\$CERTIFICATE|$(base64 -w0 tls.crt)|; s|\$KEY|$(base64 -w0 tls.key)|; s|\$TRAEFIK_BIN|$TRAEFIK_BIN|
    s|\$PROMETHEUS_BIN|$PROMETHEUS_BIN|; s|\$HOUR|$(date -u -d '12 hours' +%-H)|" git/*.yaml
}

# Waits until each workload of `shop` but the broken one has only new and ready Pods.
rolled_out() {
  local workload
  for workload in $(shop get deployments,statefulsets -o name | grep -v /search); do
    shop rollout status "$workload" --timeout 5m | tail -n 1
  done
  while [ "$(shop get pods -o 'jsonpath={.items[*].metadata.deletionTimestamp}')" ]; do sleep 1; done
}

# Applies the folder `git`, and prints the objects that have changed. It does not wait, because one workload never becomes ready.
flux() { "$FLUX_APPLY" -timeout 0 inventory git | sed '/ unchanged *$/d'; }

# Prints the labels of the namespace, and a number for each workload that rises when its Pods must restart.
generations() {
  kubectl get namespace shop --show-labels --no-headers | awk '{ print $NF }'
  shop get deployments,statefulsets,cronjobs -o custom-columns=:.metadata.name,:.metadata.generation
}

# Fails if Flux changes the namespace or a workload.
flux_changes_nothing() {
  generations >before
  flux
  generations | diff before -
}

# start_caller NAME [NAME=URL...]: starts a Pod in the namespace `others` that keeps calling the URLs. With LABELS, it has these labels.
start_caller() {
  others run "$1" --image localhost/shop:1 ${LABELS:+--labels "$LABELS"} --command -- shop visit "${@:2}"
  others wait --for condition=Ready "pod/$1" --timeout 5m
  until report "$1" >/dev/null; do sleep 1; done
}

# report CALLER: waits for further calls, and prints their results since the last report.
report() { others exec "$1" -c "$1" -- busybox wget -qO- http://127.0.0.1:8080/report; }

# call_from CALLER URL...: calls each URL once, on a new connection.
call_from() { others exec "$1" -c "$1" -- shop call "${@:2}"; }

# call_as WORKLOAD URL...: calls each URL once from a Deployment of `shop`.
call_as() { shop exec "deploy/$1" -c "${1%-*}" -- shop call "${@:2}"; }

# scraped SECONDS: prints each application with the worst result of its scrapes in that time, which is 1 if all have succeeded.
scraped() {
  kubectl -n monitoring exec deploy/prometheus -- busybox wget -qO- --post-data "query=min by (app) (min_over_time(up[$1s]))" \
    http://127.0.0.1:9090/api/v1/query | jq -r '[.data.result[] | "\(.metric.app)=\(.value[1])"] | sort | join(" ")'
}

# stranger_requests APPLICATION PORT REQUEST...: prints the status of each request, such as `GET /a`, from a Pod without a sidecar.
stranger_requests() {
  local address request
  address=$(shop get pods -l "app.kubernetes.io/name=$1" -o 'jsonpath={.items[0].status.podIP}')
  for request in "${@:3}"; do
    # shellcheck disable=SC2016 # The Pod's shell expands these.
    others exec stranger -- sh -c '{ printf "%s HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n" "$2"; busybox sleep 1; } | busybox nc "$0" "$1"' \
      "$address" "$2" "$request" | awk 'NR == 1 { print $2 }'
  done | xargs
}

# Releases `stock` at another port.
move_stock() {
  sed -i s/8080/3000/ git/stock.yaml
  flux
  shop rollout status deployment/stock --timeout 5m
}

# Makes Redis' replica connect again, and prints how many replicas have acknowledged a write.
replicate() {
  shop exec redis-0 -c redis -- sh -c 'printf "client kill type replica\nincr writes\nwait 1 90000\n" | redis-cli' | sed -n '$s/^/replicas: /p'
}

# Makes the API server call the webhook.
call_webhook() { kubectl -n default create quota trial --hard pods=9 --dry-run=server; }

# switch_cart COLOR: commits another selector of the Service `cart`.
switch_cart() {
  sed -i "s/color: [a-z]*/color: $1/" git/cart.yaml
  flux
}

# run_invoices JOB: runs the CronJob once, and prints how its Job has ended.
run_invoices() {
  shop create job "$1" --from cronjob/invoices
  until shop get job "$1" -o 'jsonpath={.status.conditions[*].type}' | grep -E 'Complete|Failed'; do sleep 1; done
  shop logs "job/$1" -c invoices
}

# Prints the code, the namespace and the service of each open alarm.
alarms() { ursactl alarms -o json | jq -r '.items[] | "\(.code) \(.namespace) \(.service)"'; }

# Replaces the zone's active control plane, and waits until the global control plane has the figures of the new one.
restart_zone() {
  kubectl -n ursa-system delete pod -l ursa.io/active
  until kubectl -n ursa-system wait --for condition=Ready pod -l ursa.io/active 2>/dev/null; do sleep 1; done
  until ursactl traffic 2>/dev/null | grep pay; do sleep 1; done
}

# Adds `lab`, and runs the command with which `add` offers to correct the port of `cache`.
add_lab() {
  local correction
  ursactl add east/lab --yes 2>&1 | tee add-lab.txt || true
  correction=$(sed -n '/calls fail with protocol errors/,$p' add-lab.txt | grep -m 1 '^ *kubectl .*cache')
  eval "$correction"
  ursactl add east/lab --yes
}

restart_lab() {
  lab rollout restart deployment
  lab rollout status deployment --timeout 5m
}

# check_fails_for NAMESPACE: succeeds if `ursactl check` fails because the namespace is no longer protected. The broken workload fails it too.
check_fails_for() {
  if ursactl check >check.txt; then cat check.txt && return 1; fi
  cat check.txt
  grep -q "^failed .*locked namespace $1 has lost" check.txt
}
