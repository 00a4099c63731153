# Run `make help` for all targets. Build products are kept outside the clone, so that a new clone reuses RocksDB.
export CARGO_TARGET_DIR ?= $(HOME)/.cache/dipper-target
CARGO := scripts/cargo
BIN := $(CARGO_TARGET_DIR)/dist
DEV := $(CARGO_TARGET_DIR)/debug
JEPSEN := $(CARGO_TARGET_DIR)/sim/jepsen
# The binaries under test. `--examples` enables the features of dev-dependencies; without it everything compiles twice.
BUILD_TESTED := $(CARGO) build --workspace --bins --examples
BUILD_JEPSEN := $(CARGO) build --profile sim -p dipper-jepsen
TEST := $(CARGO) test --workspace
# `make dist ARCH=arm64` cross-compiles. PROFILE=dev makes that build, and test-arm64's, faster.
ARCH =
PROFILE = dist
CROSS := $(filter-out $(shell dpkg --print-architecture 2>/dev/null),$(ARCH))
ARM64 := aarch64-unknown-linux-gnu
ARM64_BIN := $(CARGO_TARGET_DIR)/$(ARM64)/$(PROFILE:dev=debug)
SIMULATIONS := binary(judge) & test(/^sim::/) | test(/^simulation::/)

.PHONY: help setup build build-arm64 dist run kubernetes clean lint msrv test test-compat test-builds test-faults test-simulated test-full test-old-releases test-operators \
	judge judge-full fuzz sim model test-archive test-restores test-move test-etcd test-kubernetes test-large test-clients test-availability test-monitoring \
	test-packages test-helm test-kubeadm test-arm64 test-patroni null bench bench-latency bench-apiserver bench-large bench-nodes bench-backup bench-flood bench-zones curve soak
.DEFAULT_GOAL := help

help:
	@sed -nE 's/^### (.*)/\n\1/p; s/^([a-z0-9-]+):.*## /  \1\t/p' $(MAKEFILE_LIST) | expand -t 19

### Build and run

setup: ## check for the build tools; as root on Debian, install them
	@scripts/setup build

# Uses the dev profile, because link-time optimization takes minutes.
run: ## start three members on loopback; Ctrl-C stops them
	@scripts/setup run
	$(CARGO) build -p dipper-raft-node -p dipperctl --bins
	@scripts/cluster $(DEV)/dipper

build: setup ## build dipper and dipperctl as they are shipped and benchmarked
	$(CARGO) build --profile dist -p dipper-raft-node -p dipperctl --bins

build-arm64:
	@scripts/setup arm64
	$(CARGO) build --profile $(PROFILE) --target $(ARM64) -p dipper-raft-node -p dipperctl --bins

$(if $(filter-out arm64,$(CROSS)),$(error ARCH=$(ARCH) is not supported: leave it out, or use ARCH=arm64))
dist: build$(CROSS:%=-%) ## build a tarball, Debian packages and OCI images; ARCH=arm64 cross-compiles. See docs/deploy.md
	@scripts/setup dist
	deploy/packaging/package $(if $(CROSS),$(ARM64_BIN),$(BIN)) $(CARGO_TARGET_DIR)/packages$(CROSS:%=-%)

kubernetes: ## start Kubernetes on three members; Ctrl-C stops it. STORE=etcd uses etcd instead
	@scripts/setup run
	$(CARGO) build -p dipper-raft-node -p dipperctl --bins
	@tests/kubernetes/run up $(DEV)/dipper

clean: ## remove all build products, including RocksDB
	rm -rf $(CARGO_TARGET_DIR)

### Tests that CI runs

lint: setup ## rustfmt and clippy
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets -- -D warnings

test: ## lint, then unit, API, simulation and cluster tests; needs neither root nor Go
	@scripts/part "test: RocksDB and lint" $(MAKE) --no-print-directory lint
	scripts/part "test: build" $(TEST) --no-run
	scripts/part "test: run" scripts/test default

# etcd's tests mostly wait and have generous timeouts, so the remaining builds run beside them at idle priority.
test-compat: ## etcd's own tests, comparisons with etcd, clients, upgrades, the chart's templates, other linters; needs Go and the git history
	@scripts/setup test
	$(BUILD_TESTED)
	scripts/part "test-compat: etcd's tests, builds and linters" \
		scripts/beside $(MAKE) test-builds ::: tests/etcd/run $(DEV)/dipper
	scripts/part "test-compat: Rust tests" scripts/test compat
	scripts/part "test-compat: Python, Go and browser clients" tests/clients/run $(DEV)/dipper python grpcio go browser

test-builds:
	scripts/lint
	helm=$$(scripts/tool helm) && PATH="$$helm:$$PATH" PYTHONPATH=tests python3 -B -m helm.rendering
	$(TEST) --no-run
	scripts/age && scripts/etcd-3.5 && scripts/etcd-3.7 && scripts/release last

# Simulations write little, so they can run at idle priority without delaying the fsyncs of the other tests.
test-faults: ## disk and network faults, latency and memory bounds, injected bugs, 800 seeds; needs root
	@[ "$$(id -u)" = 0 ] || { echo "make test-faults needs root for namespaces and mounts" >&2; exit 1; }
	@scripts/setup test
	$(TEST) --no-run
	scripts/tool cargo-nextest && scripts/release last
	scripts/part "test-faults" scripts/beside $(MAKE) test-simulated ::: scripts/test faults 'not ($(SIMULATIONS))'
	$(BUILD_TESTED)
	scripts/part "test-faults: availability for the Go client" tests/availability/run $(DEV)/dipper --stores dipper --clients go

test-simulated:
	scripts/test faults '$(SIMULATIONS)'
	$(DEV)/jepsen mutants --rounds 1 --jobs 2

msrv: setup ## check that the minimum Rust version compiles everything; needs rustup
	version=$$(sed -n 's/^rust-version = "\(.*\)"/\1.0/p' Cargo.toml) && rustup toolchain install $$version --profile minimal && \
		RUSTUP_TOOLCHAIN=$$version $(CARGO) check --locked --workspace --all-targets

### Long tests

test-full: test test-compat test-faults test-old-releases test-operators judge model test-archive test-restores test-move test-etcd test-kubernetes test-packages test-helm test-kubeadm test-arm64 test-large test-clients test-availability test-monitoring test-patroni judge-full soak ## every test; takes hours and needs root and 30 GB of disk

test-old-releases: ## upgrades from the releases before the last one, the tests that run only etcd, and the longest simulations
	@scripts/setup test
	scripts/etcd-3.5 && scripts/etcd-3.7 && scripts/release first && scripts/release second && scripts/release third
	scripts/test full

test-operators: setup ## 200 random sequences of operator mistakes on real members, repaired by following doctor
	$(BUILD_TESTED)
	$(DEV)/jepsen operators --seeds 0..200 --jobs 8 --dipper $(DEV)/dipper --dipperctl $(DEV)/dipperctl

# The judge profile recompiles every crate, so no other target uses it. Traces that differ between the two builds
# would mean that the simulation is not deterministic.
judge: setup ## 200 seeds with debug assertions and overflow checks; compares traces between two builds
	$(BUILD_TESTED)
	$(CARGO) build --profile judge -p dipper-jepsen
	$(CARGO_TARGET_DIR)/judge/jepsen sim --seeds 0..200 --jobs 2
	for seed in 1 2 3 4 5; do for profile in debug judge; do \
		$(CARGO_TARGET_DIR)/$$profile/jepsen sim --seed $$seed | tail -n 1 > $(CARGO_TARGET_DIR)/trace-$$profile; done; \
		cmp $(CARGO_TARGET_DIR)/trace-debug $(CARGO_TARGET_DIR)/trace-judge || exit 1; done

# Uses the shipped binary, because the dev build completes too few operations. Results are kept per commit: FULL=--resume
# continues a run, and FULL="--part sim" runs one part. The report is written even if a part fails.
JUDGED = $(BIN)/dipper
RESULTS = $(CARGO_TARGET_DIR)/judge-results/$(shell git rev-parse --short=12 HEAD)
judge-full: build ## about 2 hours of simulated and real faults on a quiet machine, with a report (needs root)
	@scripts/setup test
	$(BUILD_JEPSEN)
	well=0; $(JEPSEN) full --dipper $(JUDGED) --dir $(RESULTS) $(FULL) || well=$$?; \
		$(JEPSEN) report --from $(RESULTS) --to $(RESULTS)/report && exit $$well

FUZZ_SECONDS = 600
fuzz: setup ## fuzz each parser for 10 minutes; FUZZ="jwt x509" selects targets, and FUZZ_SECONDS the time
	scripts/fuzz $(FUZZ_SECONDS) $(FUZZ)

sim: setup ## 1,000 simulated seeds with an optimized simulator
	$(BUILD_JEPSEN)
	$(JEPSEN) sim --seeds 0..1000 --jobs 2

model: setup ## model-check the recovery decisions, with larger bounds than `make test`
	$(BUILD_TESTED)
	$(DEV)/model-check

test-packages: dist ## install and run the packages in a clean Debian, with and without systemd (needs root)
	@scripts/setup packages
	tests/packages/run $(CARGO_TARGET_DIR)/packages

test-helm: setup ## install the Helm chart on a real Kubernetes, and fail its members under load (needs root)
	$(BUILD_TESTED)
	tests/helm/run $(DEV)/dipper $(DEV)/dipperctl

test-kubeadm: setup ## real kubeadm with the drop-in image on three hosts: init, join, upgrade, reset, and a migration (needs root)
	$(BUILD_TESTED)
	tests/kubeadm/run $(DEV)/dipper $(DEV)/dipperctl

test-arm64: build-arm64 ## three arm64 members under qemu-user, also on data directories written on amd64
	$(BUILD_TESTED)
	tests/arm64/run $(ARM64_BIN) $(DEV)

test-large: build ## one member in 1 GiB of memory with 8 GB of data (needs root and 30 GB of disk)
	python3 -B bench/beyond_memory.py --dipper $(BIN)/dipper --load $(BIN)/dipperctl

test-archive: setup ## 50 restores from an archive on a failing S3 server (needs root)
	$(BUILD_TESTED)
	DIPPER_S3=$$(scripts/s3) DIPPER_RESTORES=50 $(TEST) --test commands point_in_time_restore_survives_s3_faults -- --ignored --nocapture

test-restores: setup ## 1,000 seeds of the properties of copies and damaged archives
	$(TEST) --tests simulation::real_store -- --ignored

test-move: setup ## migrate a live 1 GB etcd, and a Kubernetes, to Dipper and back
	$(BUILD_TESTED)
	$(TEST) --test commands moves_1_gb_under_1000_writes_per_second -- --ignored --nocapture
	tests/kubernetes/run move $(DEV)/dipper --nodes 50 --pods 500

# Uses the shipped binary, because some tests have latency limits that were set for an optimized etcd.
test-etcd: build ## all of etcd's e2e tests; test-compat runs its common tests
	@scripts/setup test
	tests/etcd/run $(BIN)/dipper --e2e

test-kubernetes: setup ## Kubernetes' own tests, then 1,000 nodes and 5,000 pods under faults, on Dipper and on etcd
	$(BUILD_TESTED)
	tests/kubernetes/upstream $(DEV)/dipper
	scripts/kubernetes-schema --check
	tests/kubernetes/run decode $(DEV)/dipper
	tests/kubernetes/run undo $(DEV)/dipper
	tests/kubernetes/run test $(DEV)/dipper --nodes 1000 --pods 5000

test-clients: setup ## client libraries of five languages, each against three members
	@scripts/setup clients
	$(BUILD_TESTED)
	tests/clients/run $(DEV)/dipper

# Set AVAILABILITY to pass options, such as AVAILABILITY="--stores dipper --events leader-kill".
test-availability: setup ## five stock clients through maintenance and faults, on Dipper and on etcd (needs root)
	@scripts/setup clients
	$(BUILD_TESTED)
	tests/availability/run $(DEV)/dipper $(AVAILABILITY)

test-monitoring: build ## alerts and dashboard, with a Prometheus that scrapes three members
	tests/monitoring/run $(BIN)/dipper

test-patroni: build ## PostgreSQL under Patroni, with failures: no acknowledged row is lost
	tests/patroni/run $(BIN)/dipper --logs $(CARGO_TARGET_DIR)/patroni-logs

### Benchmarks

# A gRPC service that does no work. It shows the upper bound that the load generator and the transport allow.
null: build
	$(CARGO) build --profile dist -p dipper-raft-node --example null_service

bench: null ## compare with etcd 3.7 in one run; BENCH=--quick takes 12 minutes
	bench/compare $(BIN)

bench-apiserver: build ## latency of each Kubernetes verb, beside etcd 3.7 (needs kube-apiserver in PATH, or APISERVER=path)
	python3 -B bench/apiserver.py --apiserver $(or $(APISERVER),kube-apiserver) --load $(BIN)/dipperctl $(BIN)/dipper $$(scripts/etcd-3.7)

bench-large: null ## one member with 30 GB of pods, 10 million keys and 5 million revisions; GB=4 uses less data
	BENCH="--large $(or $(GB),30) $(BENCH)" bench/compare $(BIN)

bench-latency: build ## plot p99 latency against offered load, beside etcd 3.7; takes about 3 minutes
	BENCH="--latency --no-checks --seconds 14 --svg $(CARGO_TARGET_DIR)/latency.svg $(BENCH)" bench/compare $(BIN)

bench-nodes: build ## a million nodes, leases and pods on one member in 4 GB, and 300,000 on three (needs root and 40 GB of disk)
	python3 -B bench/nodes.py --dipper $(BIN)/dipper --load $(BIN)/dipperctl --nodes 1000000 --members 1
	python3 -B bench/nodes.py --dipper $(BIN)/dipper --load $(BIN)/dipperctl --nodes 300000 --members 3

bench-backup: build ## puts while a snapshot of 2 GB is saved, beside etcd 3.5.1
	python3 -B bench/backup.py --dipper $(BIN)/dipper --load $(BIN)/dipperctl --peer $$(scripts/etcd-3.5)

bench-flood: build ## writes and renewals beside a flood of lists and one of puts, beside etcd 3.7 (needs h2load)
	python3 -B bench/flood.py --dipper $(BIN)/dipper --load $(BIN)/dipperctl --peer $$(scripts/etcd-3.7)

# Set ZONES to pass options, such as ZONES="--stores dipper --delays 100 --losses 5".
bench-zones: build ## latency and 20 losses of the leader's zone, with five members in three zones, beside etcd 3.7 (needs root)
	@scripts/setup test
	$(BUILD_TESTED)
	etcd=$$(scripts/etcd-3.7) && $(DEV)/jepsen zones --dipper $(BIN)/dipper --etcd "$$etcd" $(ZONES)

MEASURED = --dipper $(BIN)/dipper --load $(BIN)/dipperctl --svg $(CARGO_TARGET_DIR)
curve: null ## plot the cost per operation against the number of keys, connections and watches
	python3 -B bench/curve.py $(MEASURED)/curve.svg --null $(BIN)/examples/null_service

soak: build ## run 1 hour at half load; plots memory and explains slow operations
	python3 -B bench/soak.py $(MEASURED)/soak.svg
