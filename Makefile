# Ursa: build, demos, packages, `make test` and lints. The folder make has the other tests, and the benchmarks. `make help` lists all targets.
#
# One profile for build, demo and tests, so that nothing is built twice.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
export PATH := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/ursa/tools/bin:$(HOME)/.cargo/bin:$(PATH):/usr/sbin:/sbin
# A first build is quicker this way, and writes gigabytes less. `make check` builds incrementally; CARGO_INCREMENTAL=1 does so for the other targets.
export CARGO_INCREMENTAL ?= 0
# nextest prints its results through a progress bar, which a terminal without colours hides (indicatif 0.18.4, `ProgressDrawTarget::term`).
ifneq ($(NO_COLOR)$(filter dumb,$(or $(TERM),dumb)),)
export NEXTEST_SHOW_PROGRESS ?= counter
endif

CARGO ?= cargo
TARGET := $(or $(CARGO_TARGET_DIR),target)
# With PROGRAMS=folder, as `make programs` fills it, the demo and the checks of the whole system run those programs and compile nothing.
BIN := $(or $(PROGRAMS),$(TARGET)/debug)
unless_given = $(if $(PROGRAMS),@: )
# Envoy: yours if ENVOY_BIN is set, otherwise the pinned one, installed into a folder of this repository.
ENVOY_DIR := .env-tools/envoy
envoy_bin = $(or $(ENVOY_BIN),$$(readlink -f $(ENVOY_DIR)/bin-envoy))

BED := deploy/test-bed/clusters
machine_programs := --bin ursactl --bin global-cp --bin zone-cp --bin dataplane --bin zone-ingress

# The CNI plugin runs on the nodes of a cluster, whose C library is not known, so it is linked statically. Run it after other builds, which link
# it dynamically.
static_plugin = $(CARGO) rustc --locked $(1) -p ursa-cni --bin ursa-cni -- -C target-feature=+crt-static

# The tests of chaos-tests/cluster as a program, cluster-tests, because they run on a node, and while another cargo holds the target folder.
cluster_tests = built=$$($(CARGO) build --locked --test cluster --message-format json-render-diagnostics | \
  sed -n 's/.*"executable":"\([^"]*\)".*/\1/p'); cp --remove-destination "$$built" $(TARGET)/debug/cluster-tests

# A target is listed if its line ends in `## GROUP: description`, or in `## GROUP: description | options`.
help:
	@group() { printf '%s\n' "$$2"; sed -n "s/^\([a-z-]*\):.*## $$1: /  make \1\t/p" $(MAKEFILE_LIST) | sed 's/ | /\n\t  /' | expand -t 26; echo; }; \
	  group first "Start here"; group demo "More demos"; group package "Build"; group test "Test"; group fault "Test under faults"; \
	  group yours "Test your own clusters or installation"; group bench "Benchmarks (reports in target/bench)"

# What the programs and the demo need; tests need more.
basics:
	@.ci/prerequisites demo

prerequisites:
	@.ci/prerequisites test

lint-tools:
	@.ci/prerequisites lint
	@.ci/tools cargo-nextest cargo-deny ruff mypy

build: basics ## first: build every program
	$(CARGO) build --locked --bins

# Copies, because a later build replaces the programs in $(TARGET)/debug while a check may be running them.
programs: ## package: build every program and copy it to target/programs, for PROGRAMS=target/programs
	@rm -rf $(TARGET)/programs && mkdir -p $(TARGET)/programs
	@$(MAKE) --no-print-directory build
	@$(cluster_tests)
	$(call static_plugin)
	@find $(TARGET)/debug -maxdepth 1 -type f -executable -exec cp -t $(TARGET)/programs {} +

build-tests: prerequisites
	@.ci/build-tests

# What the demo runs, and no more.
demo-programs: basics
	@[ -x $(BIN)/demo ] || echo "Building the programs. The first time this takes 10 to 20 minutes on two cores, later seconds."
	@$(unless_given)$(CARGO) build --locked -p ursa-global-cp -p ursa-zone-cp -p ursa-dataplane -p ursa-zone-ingress -p ursactl -p ursa-chaos-tests \
	  --bin global-cp --bin zone-cp --bin dataplane --bin zone-ingress --bin ursactl --bin demo --bin echo-workload

envoy: basics ## package: install the pinned Envoy in .env-tools
ifeq ($(ENVOY_BIN),)
	@deploy/envoy/install.sh "$(CURDIR)/$(ENVOY_DIR)"
endif

demo: $(if $(filter-out 0,$(CHECK)),prerequisites,basics) ## first: run a mesh of two zones until Ctrl-C | CHECK=1 tests it instead and writes target/demo/report.json; SLACK=n allows more time on a busy machine
ifeq ($(filter-out 0,$(CHECK)),)
	@$(MAKE) --no-print-directory -j2 envoy demo-programs
	@exec $(BIN)/demo --envoy "$(envoy_bin)" --out $(TARGET)/demo $(if $(SLACK),--slack $(SLACK))
else
	@$(MAKE) --no-print-directory demo-check
	@$(MAKE) --no-print-directory manual
endif

demo-check: prerequisites
	@$(MAKE) --no-print-directory -j2 envoy demo-programs
	@exec $(BIN)/demo --envoy "$(envoy_bin)" --out $(TARGET)/demo --check $(if $(SLACK),--slack $(SLACK))

manual: prerequisites ## test: run the commands of the manual beside a demo; report in target/manual
	@$(MAKE) --no-print-directory -j2 envoy demo-programs
	@exec $(BIN)/demo --envoy "$(envoy_bin)" --out $(TARGET)/manual --manual docs $(if $(SLACK),--slack $(SLACK))

site: ## package: build the manual as a site with a search, in target/site, and check its links
	@.ci/tools mdbook
	@deploy/site/build.py $(TARGET)/site

demo-names: prerequisites ## demo: an application calls services by name, in a network namespace | CHECK=1 tests it instead
	@$(MAKE) --no-print-directory -j2 envoy demo-programs
	@exec $(BIN)/demo --by-name --envoy "$(envoy_bin)" --out $(TARGET)/names $(if $(filter-out 0,$(CHECK)),--check) $(if $(SLACK),--slack $(SLACK))

# nextest does not run the examples in doc comments.
test: prerequisites envoy ## first: run all tests except those of make nightly | SLACK=n allows more time on a busy machine
	@.ci/testable
	@.ci/tools cargo-nextest
	@failed=0; rm -f target/nextest/default/junit.xml; ALLOW_SKIPS=1 ENVOY_BIN="$(envoy_bin)" $(CARGO) nextest run --locked || failed=1; \
	  $(CARGO) test --locked --quiet --no-fail-fast --doc -p ursa-features -p ursa-runtime -p ursa-store || failed=1; \
	  source .ci/lib.sh; list_skipped; exit $$failed

# With ursa-features, the other targets reuse what this one compiles.
PURE_CRATES := model policy state questions diagnosis pki traffic rollout migrate zone-world zone-envoy zone-xds
test-quick: ## first: test the crates without I/O; needs no Envoy, root, namespaces or Linux
	@.ci/prerequisites quick
	$(CARGO) test --locked --quiet --no-fail-fast --tests -p ursa-features $(addprefix -p ursa-,$(PURE_CRATES))

check: lint-tools envoy ## first: format, lint and test the crates that have changed | BASE=commit to compare with, or CRATES="ursa-policy ursactl"
	$(CARGO) fmt --all --check
	@$(MAKE) --no-print-directory lint-scripts lint-dependencies
	@ENVOY_BIN="$(envoy_bin)" .ci/check

# ADDRESSES="https://a https://b" CA_FILE=ca.crt TOKEN_FILE=token DURATION=60s MESH=name LONGEST_PAUSE=10s YES=1
chaos-check: prerequisites ## yours: test a running installation from outside while you break it | ADDRESSES= CA_FILE= TOKEN_FILE=; without YES=1 it only prints what it would do
	@$(CARGO) build --locked -p ursa-chaos-tests --bin chaos
	@exec $(TARGET)/debug/chaos check $(foreach address,$(ADDRESSES),--address $(address)) --token-file "$(TOKEN_FILE)" \
	  $(if $(CA_FILE),--ca-file "$(CA_FILE)") $(if $(DURATION),--duration $(DURATION)) $(if $(MESH),--mesh $(MESH)) \
	  $(if $(LONGEST_PAUSE),--longest-pause $(LONGEST_PAUSE)) $(if $(filter-out 0,$(YES)),--yes) --out $(TARGET)/chaos-check

# PROFILE=debug for tests: minutes less to build, larger and slower.
# The programs of a release name their commit.
images vm-bundle: export URSA_COMMIT = $(if $(filter debug,$(PROFILE)),,$(shell git rev-parse --short=12 HEAD 2>/dev/null))
images: envoy ## package: build container images in target/images, without a container engine | PREFIX=registry.example.com/ TAG=test PROFILE=debug
	$(CARGO) build --locked $(if $(filter debug,$(PROFILE)),,--release) --bin global-cp --bin zone-cp --bin dataplane --bin zone-ingress
	$(call static_plugin,$(if $(filter debug,$(PROFILE)),,--release))
	@deploy/images/build.sh $(TARGET)/$(or $(PROFILE),release) $(TARGET)/images "$(envoy_bin)"

# IMAGE=registry.example.com/ursa:VERSION VALUES="--set storage.class=fast" KEEP=1
kube-check: prerequisites ## yours: install both charts in the cluster of KUBECONFIG, and test them under faults | IMAGE= SIDECAR= SHELL_IMAGE= VALUES=
	@$(CARGO) build --locked -p ursa-chaos-tests --bin chaos
	@$(cluster_tests)
	@deploy/kubernetes/check.sh $(TARGET)/debug/chaos $(TARGET)/kube-check
	@chaos-tests/cluster/run.sh $(TARGET)/debug/cluster-tests

kube-check-zones: ## yours: join two clusters in one mesh, and call from one to the other | KUBECONFIGS="one two" IMAGE= SIDECAR= VALUES=
	@KUBECONFIGS="$(KUBECONFIGS)" deploy/kubernetes/check-zones.sh $(TARGET)/kube-check-zones

clusters: ## demo: start two Kubernetes clusters on this machine, without a container engine
	@$(BED)/build.sh
	@$(BED)/up.sh 1 2
	@printf '%s\n' "" "They are called c1 and c2, and have a network of their own:" \
	  "  $(BED)/in.sh lan kubectl --context c2 get pods -A" "  $(BED)/in.sh lan          a shell with kubectl and helm" "  make clusters-down"

clusters-down: ## demo: stop the clusters of make clusters
	@$(BED)/down.sh 1 2

# KUBECONFIGS="one two" IMAGE=registry.example.com/ursa:VERSION SIDECAR=registry.example.com/ursa-proxy:VERSION SHELL_IMAGE=busybox:1
demo-kubernetes: envoy ## demo: a mesh of two clusters and a machine | CHECK=1 tests it instead; KUBECONFIGS="one two" uses your clusters
ifeq ($(KUBECONFIGS),)
	@$(BED)/build.sh
endif
	$(unless_given)$(CARGO) build --locked $(machine_programs) --bin echo-workload
	$(unless_given)$(call static_plugin)
	@exec $(BED)/demo.sh $(BIN) "$(envoy_bin)" $(TARGET)/demo-kubernetes

lint: lint-tools ## test: check format, clippy, scripts, dependencies and fences; changes no source
	$(CARGO) fmt --all --check
	$(CARGO) clippy --all-targets --locked -- -D warnings
	@$(MAKE) --no-print-directory lint-scripts lint-dependencies
	$(CARGO) test --locked -p ursa-features -p ursa-fences

# What an editor runs. Then the store and its users as in a release, without the hooks for faults. The dependencies are checked only once.
check-workspace: basics
	$(CARGO) check --locked --workspace --all-targets
	$(CARGO) check --locked --bin global-cp --bin zone-cp --bin simulate $(foreach crate,store simulation,--config profile.dev.package.ursa-$(crate).debug-assertions=false)

lint-scripts: lint-tools
	@.ci/lint-scripts

lint-dependencies: lint-tools
	$(CARGO) deny --locked check --deny unmatched-skip --deny unnecessary-skip bans licenses sources

fix: prerequisites ## test: format the code, and apply the fixes that clippy suggests
	$(CARGO) fmt --all
	$(CARGO) clippy --all-targets --locked --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all

clean: ## first: remove everything that was built or installed in this folder
	$(CARGO) clean
	rm -rf .env-tools

# PROFILE=debug for tests, as for images.
vm-bundle: envoy ## package: build the packages and the installer for virtual machines, in target/vm | VERSION=1.2.3~test PROFILE=debug
	@PATH=$$PATH:/usr/local/go/bin command -v go >/dev/null || { echo "The packages need Go, which is missing: https://go.dev/doc/install"; exit 1; }
	$(CARGO) build --locked $(if $(filter debug,$(PROFILE)),,--release) --bin ursactl --bin global-cp --bin zone-cp --bin dataplane --bin zone-ingress
	@$(if $(VERSION),VERSION="$(VERSION)") deploy/vm/build.sh $(TARGET)/$(or $(PROFILE),release) $(TARGET)/vm "$(envoy_bin)"

demo-vm: prerequisites envoy ## demo: a mesh of two zones of virtual machines | CHECK=1 tests it instead
	@deploy/test-bed/vms/build.sh $(SUITE)
	$(unless_given)$(CARGO) build --locked $(machine_programs) --bin echo-workload
	@exec deploy/test-bed/vms/demo.sh $(BIN) "$(envoy_bin)" $(TARGET)/demo-vm

release: ## first: build and check the files of a release, in target/release-files | PREFIX=registry.example.com/ ARCHES="amd64 arm64" PROFILE=debug
	@deploy/release/build.sh $(TARGET)/release-files
	@deploy/release/check.sh $(TARGET)/release-files

include make/beds.mk make/faults.mk make/nightly.mk make/bench.mk

# No target with a plain name is a file.
.PHONY: $(shell sed -n 's/^\([a-z][a-z-]*\):.*/\1/p' $(MAKEFILE_LIST))
