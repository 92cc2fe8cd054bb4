# Tests of the whole system: in test clusters, on test machines, and beside a demo.

test-kubernetes: envoy ## test: test both charts in clusters that it starts and stops | CHECKS="global docs cni zone zones"; only if named: nodes global-objects multi-cluster-services upgrade-command; CHECKS=zone TEST=name KEEP=1 runs one test, and keeps the cluster
	@$(BED)/build.sh
	@$(if $(KUBERNETES),$(BED)/older.sh)
	@$(if $(filter multi-cluster-services,$(CHECKS)),.ci/prerequisites conformance)
	$(unless_given)$(CARGO) build --locked --bin global-cp --bin zone-cp --bin dataplane --bin zone-ingress --bin chaos $(if $(filter nodes,$(CHECKS)),--bin echo-workload) $(if $(filter upgrade-command,$(CHECKS)),--bin ursactl)
	@$(if $(PROGRAMS),:,$(cluster_tests))
	$(unless_given)$(call static_plugin)
	@$(if $(CHECKS),CHECKS="$(CHECKS)") $(BED)/test.sh $(BIN) "$(envoy_bin)" $(TARGET)/test-kubernetes

test-platforms: ## test: follow the install page, and call each shape of Service, in clusters that imitate other platforms
	$(unless_given)$(CARGO) build --locked --bin ursactl
	@AWKWARD=1 $(MAKE) --no-print-directory test-kubernetes CHECKS=production
	@AWKWARD=1 $(MAKE) --no-print-directory test-kubernetes CHECKS="docs zone" TEST="nightly::services nightly::values"

# Debian's Prometheus cannot discover Pods.
NEIGHBOURS := $(abspath $(TARGET))/neighbours
$(NEIGHBOURS)/bin/traefik:
	@micromamba create --quiet --yes --prefix $(NEIGHBOURS) --override-channels --channel conda-forge traefik=3.7.1 prometheus=2.34.0

test-first-hour: $(NEIGHBOURS)/bin/traefik ## test: ursactl install, add, lock and uninstall under calls; needs micromamba | TEST=application or page; the page takes two clusters, and AWKWARD=1; CLUSTER=3 takes 3 and 4
	$(if $(filter-out application page,$(TEST)),$(error TEST is application or page))
	$(unless_given)$(CARGO) build --locked --bin ursactl
ifneq ($(TEST),page)
	@.ci/prerequisites first-hour
	@TRAEFIK_BIN=$< PROMETHEUS_BIN=$(NEIGHBOURS)/bin/prometheus $(MAKE) --no-print-directory test-kubernetes CHECKS=application
endif
ifneq ($(TEST),application)
	@TRAEFIK_BIN=$< $(MAKE) --no-print-directory test-kubernetes CHECKS=first-hour
endif

# Argo CD 3.4 cannot run Helm 4.
ARGO_CD := $(abspath $(TARGET))/argo-cd
$(ARGO_CD)/bin/argocd:
	@micromamba create --quiet --yes --prefix $(ARGO_CD) --override-channels --channel conda-forge argocd-cli=3.4.3 kubernetes-helm=3.19.0

test-ecosystem: $(NEIGHBOURS)/bin/traefik ## test: the real Flagger, Argo Rollouts and OpenTelemetry Collector in two clusters, by the manual; needs micromamba
	@.ci/prerequisites first-hour
	$(unless_given)$(CARGO) build --locked --bin ursactl
	@TRAEFIK_BIN=$< PROMETHEUS_BIN=$(NEIGHBOURS)/bin/prometheus $(MAKE) --no-print-directory test-kubernetes CHECKS=ecosystem

test-argo-cd: $(ARGO_CD)/bin/argocd ## test: a real Argo CD installs both charts and policies in a test cluster; needs micromamba
	@.ci/prerequisites first-hour
	@ARGO_CD_BIN=$(<D) $(MAKE) --no-print-directory test-kubernetes CHECKS=argo-cd

test-migration-cluster: ## test: a cluster moves from a real Kuma 2 under calls, by the guide | KUMA=/path/to/kuma-cp; MESH_SERVICES=Exclusive
ifeq ($(KUMA),)
	@echo "SKIPPED the move of a cluster: KUMA is not set"
else
	$(unless_given)$(CARGO) build --locked --bin ursactl
	@$(MAKE) --no-print-directory test-kubernetes CHECKS=migration
endif

test-cert-manager: ## test: get certificates from a real cert-manager in a test cluster | it builds 1.11, unless you give CERT_MANAGER=/path/to/controller CERT_MANAGER_CRDS=/path/to/folder
ifeq ($(CERT_MANAGER),)
	@.ci/prerequisites clusters
	@$(BED)/cert-manager.sh $(TARGET)/cert-manager
	@$(MAKE) --no-print-directory $@ CERT_MANAGER=$(abspath $(TARGET))/cert-manager/controller CERT_MANAGER_CRDS=$(abspath $(TARGET))/cert-manager/crds
else
	@$(MAKE) --no-print-directory test-kubernetes CHECKS=cert-manager
endif

test-neighbours: $(NEIGHBOURS)/bin/traefik ## test: a real Traefik and a real Prometheus call Pods in a test cluster; needs micromamba
	@TRAEFIK_BIN=$(NEIGHBOURS)/bin/traefik PROMETHEUS_BIN=$(NEIGHBOURS)/bin/prometheus $(MAKE) --no-print-directory test-kubernetes CHECKS=zone TEST="$(or $(TEST),nightly::neighbours)"

test-gateway-api: envoy ## test: run the conformance suite of the Gateway API in a test cluster | TEST=name runs one test; SIDECARS=1 puts the backends in the mesh; MESH=1 runs the mesh profiles
	@$(BED)/build.sh
	$(unless_given)$(CARGO) build --locked --bin global-cp --bin zone-cp --bin dataplane --bin zone-ingress
	$(unless_given)$(call static_plugin)
	@deploy/test-bed/gateway-api/test.sh $(BIN) "$(envoy_bin)" $(TARGET)/test-gateway-api $(if $(TEST),--run-test=$(TEST))

test-edge: envoy demo-programs ## test: log in at a gateway in Chromium, with a real OpenID provider and oauth2-proxy; needs root, node and go
	@deploy/test-bed/edge/test.sh $(BIN) "$(envoy_bin)" $(TARGET)/test-edge

test-apps: envoy demo-programs ## test: hold sessions of PostgreSQL, Redis, nginx and gRPC open while the mesh changes; needs root | SLACK=n
	@.ci/prerequisites apps
	@deploy/test-bed/apps/test.sh $(BIN) "$(envoy_bin)" $(TARGET)/test-apps

test-migration: test-migration-machines test-migration-judge test-migration-cluster ## test: move machines and a cluster from a real Kuma 2 under calls, and compare permissions with it; needs root | KUMA=/path/to/kuma-cp

test-migration-machines: envoy demo-programs
	@.ci/prerequisites migration
	@python3 -B deploy/test-bed/migration/test.py $(BIN) "$(envoy_bin)" $(TARGET)/test-migration

test-api: ## test: call every operation of the REST API beside a demo, and check each response against /openapi.json
	@.ci/prerequisites api
	@$(MAKE) --no-print-directory envoy demo-programs
	@chaos-tests/beside-demo.sh $(BIN) "$(envoy_bin)" $(TARGET)/test-api chaos-tests/api/operations.py

test-api-client: ## test: generate a Python client from /openapi.json, and use it beside a demo
	@.ci/prerequisites api
	@$(MAKE) --no-print-directory envoy demo-programs
	@chaos-tests/beside-demo.sh $(BIN) "$(envoy_bin)" $(TARGET)/test-api-client chaos-tests/api/generated-client.sh

# THEN names further scripts to run beside the same demo. METRICS="host:5680 host:5680" takes the programs of a mesh of yours.
test-monitoring: ## test: run the queries of alerts and dashboards in a real Prometheus, beside a demo
	@.ci/prerequisites monitoring
ifeq ($(METRICS),)
	@$(MAKE) --no-print-directory envoy demo-programs
	@chaos-tests/beside-demo.sh $(BIN) "$(envoy_bin)" $(TARGET)/test-monitoring deploy/monitoring/test.sh $(THEN)
else
	@deploy/monitoring/check.py $(METRICS)
endif

LAST_RELEASE := 1b49af5
old_source = $(abspath $(TARGET))/last-release/$(LAST_RELEASE)
# $(call old_programs,PROFILE) is the folder of the last release's programs.
old_programs = $(abspath $(or $(OLD),$(old_source)/target/$(1)))
from_last_release = OLD_SOURCE="$(old_source)" OLD_PROGRAMS="$(call old_programs,debug)"

# Another test may unpack or read it at the same time.
$(old_source):
	@mkdir -p $(@D); new=$$(mktemp -d $@.XXXX); chmod 755 "$$new"; git archive $(LAST_RELEASE) | tar -x -C "$$new"; mv -T "$$new" $@ || rm -r "$$new"

# Builds the last release, unless OLD has its programs. The CNI plugin is built last, as for images.
last-release: | $(old_source)
ifeq ($(OLD),)
	cd $(old_source) && export CARGO_TARGET_DIR=target RUSTC_WRAPPER="$(CURDIR)/.cargo/rustc-wrapper" && \
	  $(CARGO) build --locked $(machine_programs) $(if $(filter release,$(PROFILE)),--release,&& $(call static_plugin))
endif

test-vm: prerequisites envoy ## test: test the installer on Debian 12 and 13 machines that it starts and stops | SUITE=trixie tests only one
	$(unless_given)$(CARGO) build --locked $(machine_programs)
	@deploy/test-bed/vms/all.sh $(BIN) "$(envoy_bin)" $(TARGET)/test-vm

test-upgrade: prerequisites envoy last-release ## test: upgrade machines and clusters from the last release under calls, and go back; needs root | ON=machines or clusters; OLD=folder has that release's programs
	$(unless_given)$(CARGO) build --locked $(machine_programs)
	$(unless_given)$(call static_plugin)
ifneq ($(ON),clusters)
	@.ci/prerequisites apps
	@deploy/test-bed/vms/build.sh bookworm
	@$(from_last_release) deploy/test-bed/vms/upgrade.sh $(BIN) "$(envoy_bin)" $(TARGET)/test-upgrade/machines
endif
ifneq ($(ON),machines)
	@$(BED)/build.sh
	@$(from_last_release) CHECKS=upgrade $(BED)/test.sh $(BIN) "$(envoy_bin)" $(TARGET)/test-upgrade/clusters
endif

# Each program is built alone, so many crates compile three times. The nightly run therefore takes PROFILE=debug; benchmarks run the release build.
test-install: prerequisites envoy demo-programs ## test: install the last commit with cargo install --git, and run the demo with these programs | PROFILE=debug builds sooner; SLACK=n
	@PROFILE=$(PROFILE) deploy/test-bed/installed.sh $(BIN) "$(envoy_bin)" $(TARGET)/installed
