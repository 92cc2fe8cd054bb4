# Tests under faults and with random inputs.

# PARSER=name for one, with INPUT=file for a single input. Without -p: of a single package, cargo would build half of the workspace again.
fuzz: basics ## fault: fuzz the parsers for a minute; failing inputs are in target/fuzz | DURATION=1h SEED=1 PARSER=name INPUT=file
	@$(unless_given)$(CARGO) build --locked --bin fuzz
	@exec $(BIN)/fuzz $(if $(INPUT),one $(PARSER) --input "$(INPUT)",search $(PARSER) --seed $(or $(SEED),1) --duration $(or $(DURATION),1m) --out $(TARGET)/fuzz)

chaos_run = $(BIN)/chaos run --envoy "$(envoy_bin)" --out $(TARGET)/chaos $(if $(SEED),--seed $(SEED)) $(if $(SLACK),--slack $(SLACK))

chaos: prerequisites envoy $(if $(PROGRAMS),,build) ## fault: run the chaos scenarios, 35 minutes; report in target/chaos | SCENARIO=name ROUNDS=n SEED=n, or PROFILE=soak DURATION=2h
ifeq ($(PROFILE),soak)
	@exec $(chaos_run) soak --duration $(or $(DURATION),1h)
else
	@exec $(chaos_run) $(SCENARIO) $(if $(ROUNDS),--rounds $(ROUNDS))
endif

together: prerequisites envoy $(if $(PROGRAMS),,build) ## fault: take random steps that mix the features, and compare real calls with a model | SEED=n STEPS=100 DURATION=1h FIRST=Restore,Gates
	@exec $(BIN)/chaos together --envoy "$(envoy_bin)" --out $(TARGET)/together $(if $(SEED),--seed $(SEED)) \
	  $(if $(STEPS),--steps $(STEPS)) $(if $(FIRST),--begin-with $(FIRST)) $(if $(DURATION),--duration $(DURATION))

stress: prerequisites envoy $(if $(PROGRAMS),,build) ## fault: disturb a chain of busy services, with the mesh and without; 25 minutes | DISTURBANCE=burst LAYOUT=one-zone ZONES=down OLD=folder
	@ulimit -Sn hard; exec $(BIN)/chaos stress --envoy "$(envoy_bin)" --out $(TARGET)/stress $(if $(DISTURBANCE),--disturbance $(DISTURBANCE)) \
	  $(if $(LAYOUT),--layout $(LAYOUT)) $(if $(ZONES),--zones $(ZONES)) $(if $(OLD),--bin "$(OLD)")

outages: prerequisites envoy $(if $(PROGRAMS),,build) ## fault: stop applications, machines and proxies while control planes are down; 25 minutes | DOWN=all MODE=silent EVENT=takeover OLD=folder
	@exec $(BIN)/chaos outages --envoy "$(envoy_bin)" --out $(TARGET)/outages $(if $(DOWN),--down $(DOWN)) \
	  $(if $(MODE),--mode $(MODE)) $(if $(EVENT),--event $(EVENT)) $(if $(OLD),--bin "$(OLD)")

# The clients and servers of chaos-tests/differential, and those of gRPC's interoperability tests.
PEERS := $(abspath $(TARGET))/differential/peers
differential-peers:
	@.ci/prerequisites differential
	@mkdir -p $(PEERS) && cp chaos-tests/differential/*.{js,py} $(PEERS) && javac --release 25 -d $(PEERS) chaos-tests/differential/Client.java
	@source .ci/lib.sh && source $(BED)/lib.sh && cd chaos-tests/differential && download go mod download && go_for_tests build -o $(PEERS)/ . tool

test-differential: envoy differential-peers $(if $(PROGRAMS),,build) ## fault: make the same calls with the mesh and without, with real clients and servers; a minute | SEED=n STEPS=8 FROM=step DURATION=10m OLD=folder
	@exec $(BIN)/chaos differential --envoy "$(envoy_bin)" --peers $(PEERS) --out $(TARGET)/differential $(if $(SEED),--seed $(SEED)) \
	  $(if $(STEPS),--steps $(STEPS)) $(if $(FROM),--from $(FROM)) $(if $(DURATION),--duration $(DURATION)) $(if $(OLD),--bin "$(OLD)")

chaos-list: $(if $(PROGRAMS),,build) ## fault: list the chaos scenarios
	@$(BIN)/chaos list

chaos-kills: prerequisites envoy $(if $(PROGRAMS),,build) ## fault: kill the leader repeatedly under writes and traffic | N=20
	@$(chaos_run) leader-kill --rounds $(or $(N),20)

simulate = $(if $(PROGRAMS),,$(CARGO) build --locked --bin simulate;) $(BIN)/simulate

simulate: prerequisites ## fault: run the store on simulated time, network and disks | SEEDS=200 FROM=1, or SEED=n for one seed with its trace
	@$(simulate) $(if $(SEED),one --seed $(SEED),seeds --seeds $(or $(SEEDS),200) --from $(or $(FROM),1))

simulate-quiet: prerequisites ## fault: check that a simulated hour without faults has no election | MINUTES=n SEED=n
	@$(simulate) quiet $(if $(SEED),--seed $(SEED)) $(if $(MINUTES),--minutes $(MINUTES))

simulate-defects: prerequisites ## fault: plant known defects in the store, and show which check finds each | DEFECT=name
	@$(CARGO) build --locked --bin simulate --features ursa-simulation/defects
	@$(TARGET)/debug/simulate defects $(DEFECT)
