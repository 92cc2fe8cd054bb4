# The nightly run, and the Rust tests that `make test` leaves out.

nightly: ## test: run the long tests that have not passed with this source; many hours | ONLY="chaos clusters" names targets or parts of .ci/nightly-targets.txt; AGAIN=1 repeats those that have passed; PROGRAMS=folder OLD=folder
	@exec .ci/nightly $(if $(filter-out 0,$(AGAIN)),again,run) $(ONLY) $(PART)

advisories: lint-tools ## test: look up the dependencies in RustSec's list of vulnerabilities, which it downloads
	$(CARGO) deny --locked check advisories

%-beside-last-release:
	@$(MAKE) --no-print-directory last-release PROFILE=release
	@$(MAKE) --no-print-directory $* OLD="$(call old_programs,release)"

# These targets use the build of `make test`. They cannot use PROGRAMS, because a test has the paths of its programs compiled in.
nextest = .ci/tools cargo-nextest; ENVOY_BIN="$(envoy_bin)" $(CARGO) nextest run --locked --profile nightly --ignore-default-filter

# .config/nextest.toml names them.
test-long: prerequisites envoy ## test: run the tests that take minutes each, which make test leaves out
	$(nextest) -E 'not default()'

test-older: prerequisites envoy last-release ## test: run zones and proxies of the last release beside the built programs | OLD=folder has that release's programs
	export OLDER_PROGRAMS="$(call old_programs,debug)"; $(nextest) clouds::options adaptive::nightly nightly::lost alarm_lost_by_its_zone_stays_open streams::large_zone

RENEWALS := test(/^envoy_life::/)
renewals: prerequisites envoy ## fault: renew 30-second certificates under traffic for five minutes; no handshake may fail
	$(nextest) --run-ignored only -E '$(RENEWALS)'

provider_programs = $(filter $(ONLY)%,vault spire-server spire-agent)
test-providers: prerequisites envoy ## test: get certificates from Vault and SPIRE; needs vault or micromamba, spire-server and spire-agent on the PATH | ONLY=vault or ONLY=spire
	@if [ "$(ONLY)" != spire ] && ! hash vault 2>/dev/null && hash micromamba; then .ci/tools vault; fi
	@if hash $(provider_programs); then $(nextest) --run-ignored only -E 'test(/^providers::$(ONLY)/)'; \
	  else echo "SKIPPED the certificate providers: put $(provider_programs) on the PATH"; fi

WITH_KUMA := package(=ursa-chaos-tests) & test(/migration|kuma/)
test-migration-judge: prerequisites envoy
ifeq ($(KUMA),)
	@echo "SKIPPED the comparison with Kuma: KUMA is not set"
else
	$(nextest) --run-ignored only -E '$(WITH_KUMA)'
endif

RUN_ELSEWHERE := $(RENEWALS) | ($(WITH_KUMA)) | test(/^providers::/) | package(=ursa-cluster-tests) | package(=ursa-migrate)
# Two child processes of other tests, and the writer of a fixture.
NO_TESTS := test(=agent::agent) | test(=files::child) | test(=older::write_fixture_folder_for_later_versions)
test-ignored: prerequisites envoy ## test: run the ignored tests that have no other target; most are measurements
	$(nextest) --run-ignored only --test-threads 1 -E 'not ($(RUN_ELSEWHERE) | $(NO_TESTS))'
