# Benchmarks.

# A build of its own, as it is installed: the one for demo and tests is not optimised, and has checks in it. All benchmarks measure the same one.
bench = $(or $(PROGRAMS),$(TARGET)/release)/bench
bench_programs = $(unless_given)$(CARGO) build --release --locked -p ursa-global-cp -p ursa-zone-cp -p ursa-dataplane -p ursa-zone-ingress -p ursactl -p ursa-chaos-tests \
  --bin global-cp --bin zone-cp --bin dataplane --bin zone-ingress --bin ursactl --bin bench

# CLIENTS=1,64 SECONDS_EACH=3 ROUNDS=5 KILLS=100 RESOURCES=100000 PARTS=syncs,writes,reads,failover,restart
bench-store: prerequisites ## bench: the store beside the bare disk and etcd, if installed: writes, reads, fail-over, memory, restart | KILLS=100
	$(bench_programs)
	@exec $(bench) store --out $(TARGET)/bench $(if $(CLIENTS),--clients $(CLIENTS)) $(if $(SECONDS_EACH),--seconds $(SECONDS_EACH)) \
	  $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(KILLS),--kills $(KILLS)) $(if $(RESOURCES),--resources $(RESOURCES)) $(if $(PARTS),--parts $(PARTS))

# PROXIES=1000,10000 SERVICES=5000 BY_NAME=1 ZONES=100,1000 POLICIES=10000 WATCHERS=1000
# One connection for each proxy, zone and client that watches. Whether there may be so many is looked at first, because the build takes minutes.
bench-scale: prerequisites envoy ## bench: control planes with thousands of simulated sidecars, zones and clients, and three real proxies | PROXIES=n,n SERVICES=n,n BY_NAME=1 ZONES=n,n POLICIES=n WATCHERS=n
	@need=$$(( $$(tr , '\n' <<< "$(or $(PROXIES),10000),$(or $(ZONES),1000),$(or $(WATCHERS),1000)" | sort -n | tail -1) + 300 )); may=$$(ulimit -Hn); \
	  [ "$$may" = unlimited ] || [ "$$may" -ge "$$need" ] || { echo "make bench-scale needs $$need file descriptors, and at most $$may are allowed here:" \
	  "raise nofile in /etc/security/limits.conf (of a container: --ulimit nofile=$$need), or take fewer: PROXIES=1000 ZONES=100"; exit 1; }
	$(bench_programs)
	@ulimit -Sn hard; failed=0; \
	  $(bench) scale proxies --out $(TARGET)/bench --envoy "$(envoy_bin)" $(if $(PROXIES),--proxies $(PROXIES)) \
	    $(if $(filter-out 0,$(BY_NAME)),--by-name $(if $(SERVICES),,--services 20 --services 5000)) $(if $(SERVICES),--services $(SERVICES)) || failed=1; \
	  $(bench) scale zones --out $(TARGET)/bench $(if $(ZONES),--zones $(ZONES)) $(if $(POLICIES),--policies $(POLICIES)) || failed=1; \
	  $(bench) scale watchers --out $(TARGET)/bench $(if $(WATCHERS),--watchers $(WATCHERS)) || failed=1; \
	  exit $$failed

# ROUNDS=3 CHANGES=100 PROXIES=3 THREE_NODES=1
bench-cost: prerequisites envoy ## bench: what two zones cost their control planes, beside Kuma or an earlier release | KUMA=/path/to/kuma-cp OLD=folder
	$(bench_programs)
	@ulimit -Sn hard; exec $(bench) scale cost --out $(TARGET)/bench --envoy "$(envoy_bin)" $(if $(KUMA),--kuma "$(KUMA)") $(if $(ROUNDS),--rounds $(ROUNDS)) \
	  $(if $(OLD),--old "$(OLD)") $(if $(CHANGES),--changes $(CHANGES)) $(if $(PROXIES),--proxies $(PROXIES)) $(if $(filter-out 0,$(THREE_NODES)),--three-nodes)

# SERVICES=20,1000 PROXIES=100,10000 COUNTED=600 SECONDS_EACH=60
bench-traffic: prerequisites envoy ## bench: the cost of counting calls, for a real sidecar and for a zone with 10,000 simulated ones; 25 minutes
	$(bench_programs)
	@ulimit -Sn hard; exec $(bench) scale traffic --out $(TARGET)/bench --envoy "$(envoy_bin)" $(if $(SERVICES),--services $(SERVICES)) \
	  $(if $(PROXIES),--proxies $(PROXIES)) $(if $(COUNTED),--counted $(COUNTED)) $(if $(SECONDS_EACH),--seconds $(SECONDS_EACH))

bench-rollouts: prerequisites envoy ## bench: roll out 60 bad and 60 good policies to real Envoys in three zones; 11 minutes | BAD=n GOOD=n BAKE=seconds
	$(bench_programs)
	@exec $(bench) scale rollouts --out $(TARGET)/bench --envoy "$(envoy_bin)" $(if $(BAD),--bad $(BAD)) $(if $(GOOD),--good $(GOOD)) \
	  $(if $(BAKE),--bake $(BAKE))

bench-calls: prerequisites envoy ## bench: the cost of a call between zones, through three real Envoys | POLICY="a.yaml b.yaml" compares policies
	$(bench_programs)
	@exec $(bench) scale calls --out $(TARGET)/bench --envoy "$(envoy_bin)" $(addprefix --policy ,$(POLICY))

bench-module: prerequisites envoy ## bench: what Ursa's module for Envoy costs; needs valgrind | OLD=folder compares with earlier programs, and not with the module turned off
	$(bench_programs)
	@exec $(bench) scale module --out $(TARGET)/bench --envoy "$(envoy_bin)" $(if $(OLD),--old "$(OLD)")

bench-balancing: prerequisites envoy ## bench: four load balancers with slow and failing instances; 40 minutes | ZONES=1,2 CALLERS=1,20 SCENARIOS=slow,failing
	$(bench_programs)
	@ulimit -Sn hard; exec $(bench) scale balancing --out $(TARGET)/bench --envoy "$(envoy_bin)" $(if $(ZONES),--zones $(ZONES)) \
	  $(if $(CALLERS),--callers $(CALLERS)) $(if $(SCENARIOS),--scenarios $(SCENARIOS))

bench-clouds: prerequisites envoy ## bench: writes, fail-over and calls at round trips of 20, 80 and 280 ms, beside the bare link and through a relay; 14 minutes | ROUND_TRIPS=ms,ms
	$(bench_programs)
	@exec $(bench) scale clouds --out $(TARGET)/bench --envoy "$(envoy_bin)" $(if $(ROUND_TRIPS),--round-trips $(ROUND_TRIPS))

bench-large: prerequisites envoy ## bench: what 10,000 Pods cost real sidecars and a real ingress | OLD=folder compares with the programs of an earlier release
	$(bench_programs)
	@ulimit -Sn hard; exec $(bench) scale large --out $(TARGET)/bench --envoy "$(envoy_bin)" $(if $(OLD),--old "$(OLD)")

bench-growth: prerequisites envoy ## bench: what a new instance costs an ingress, a relay, a gateway and the control planes, among 20 and 2,000 services
	$(bench_programs)
	@ulimit -Sn hard; exec $(bench) scale growth --out $(TARGET)/bench --envoy "$(envoy_bin)"

bench-storm: prerequisites envoy ## bench: 50 Pods a second come and go, among 20 and 5,000 services; 12 minutes | SERVICES=n RATE=n SECONDS_EACH=n
	$(bench_programs)
	@ulimit -Sn hard; exec $(bench) scale storm --out $(TARGET)/bench --envoy "$(envoy_bin)" \
	  $(if $(SERVICES),--services $(SERVICES)) $(if $(RATE),--rate $(RATE)) $(if $(SECONDS_EACH),--seconds $(SECONDS_EACH))

soak: prerequisites envoy ## bench: check that memory and disk level off under a month's changes, Pods and calls; an hour | MINUTES=n
	$(bench_programs)
	@exec $(bench) scale soak --out $(TARGET)/bench --envoy "$(envoy_bin)" $(if $(MINUTES),--minutes $(MINUTES))

bench-migrate: prerequisites ## bench: the time that `ursactl migrate` takes for 500 and for 5,000 services
	$(bench_programs)
	@exec $(bench) scale migrate --out $(TARGET)/bench

bench-start: prerequisites envoy ## bench: memory, start and first calls of a real sidecar among 20, 1,000 and 5,000 services
	$(bench_programs)
	@exec $(bench) scale start --out $(TARGET)/bench --envoy "$(envoy_bin)"
