# Run `make help` for all targets. Build products are kept outside the clone, so that a new clone reuses RocksDB.
export CARGO_TARGET_DIR ?= $(HOME)/.cache/dipper-target
CARGO := scripts/cargo
BIN := $(CARGO_TARGET_DIR)/dist
DEV := $(CARGO_TARGET_DIR)/debug
JEPSEN := $(CARGO_TARGET_DIR)/sim/jepsen
# The workspace and an example give every crate the features that it has in the tests, so these share their build.
BUILD_SERVER := $(CARGO) build --workspace --bin dipper --bin dipperctl --example test_features
BUILD_TESTED := $(CARGO) build --workspace --bins --examples
BUILD_JEPSEN := $(CARGO) build --profile sim -p dipper-jepsen
TEST := $(CARGO) test --workspace
# `make dist ARCH=arm64` cross-compiles. PROFILE=dev makes that build, and the arm64 suite's, faster.
ARCH =
PROFILE = dist
CROSS := $(filter-out $(shell dpkg --print-architecture 2>/dev/null),$(ARCH))
ARM64 := aarch64-unknown-linux-gnu
ARM64_BIN := $(CARGO_TARGET_DIR)/$(ARM64)/$(PROFILE:dev=debug)
SIMULATIONS := binary(=sim) | test(/^simulation::/)
# Narrows the slow tests of test-compat and test-faults to one shard of tests/shards.
export SHARD ?= all

.PHONY: help setup build build-tested build-arm64 dist run chaos kubernetes docs clean unit lint msrv
.PHONY: test test-cluster test-compat test-builds test-faults test-simulated test-full suite judge-full fuzz bench
.DEFAULT_GOAL := help

help:
	@sed -nE 's/^### (.*)/\n\1/p; s/^([a-z0-9-]+):.*## /  \1\t/p' $(MAKEFILE_LIST) | expand -t 19

### Build and run

setup: ## check for the build tools; as root on Debian, install them
	@scripts/setup build

# Uses the dev profile, because link-time optimization takes minutes.
run: ## start three members on loopback; Ctrl-C stops them
	@scripts/setup run
	$(BUILD_SERVER)
	@scripts/cluster $(DEV)/dipper

chaos: ## check the consistency of three local members for 1 minute while their leader is killed; writes an HTML report
	@scripts/setup run
	$(BUILD_SERVER)
	@scripts/chaos $(DEV)/dipper --output-dir $(CARGO_TARGET_DIR)/chaos $(ARGS)

build: setup ## build dipper and dipperctl as they are shipped and benchmarked
	$(CARGO) build --profile dist -p dipper-raft-node -p dipperctl --bins

build-tested: setup
	$(BUILD_TESTED)

build-arm64:
	@scripts/setup arm64
	$(CARGO) build --profile $(PROFILE) --target $(ARM64) -p dipper-raft-node -p dipperctl --bins

$(if $(filter-out arm64,$(CROSS)),$(error ARCH=$(ARCH) is not supported: leave it out, or use ARCH=arm64))
dist: build$(CROSS:%=-%) ## build a tarball, Debian packages and OCI images; ARCH=arm64 cross-compiles. See docs/operate/deploy.md
	@scripts/setup dist
	deploy/packaging/package $(if $(CROSS),$(ARM64_BIN),$(BIN)) $(CARGO_TARGET_DIR)/packages$(CROSS:%=-%)

kubernetes: ## start Kubernetes on three members; Ctrl-C stops it. STORE=etcd uses etcd instead
	@scripts/setup run
	$(BUILD_SERVER)
	@tests/kubernetes/run up $(DEV)/dipper

docs: setup ## regenerate the manual's tables of flags, commands, errors and metrics
	$(BUILD_SERVER)
	DIPPER_WRITE_DOCS=1 $(TEST) --lib --test rules --test commands page_is_up_to_date

clean: ## remove all build products, including RocksDB
	rm -rf $(CARGO_TARGET_DIR)

### Tests; CI runs all but unit

CRATE = kv
unit: setup ## rebuild one library incrementally and run its unit tests, as in CRATE=replica ARGS=leases
	CARGO_INCREMENTAL=1 $(CARGO) test -p dipper-$(CRATE) --lib -- $(ARGS)

test: setup ## unit, model, API and simulation tests, and the core tests of real clusters; needs neither root nor Go
	$(TEST) --no-run
	scripts/test default

lint: setup ## rustfmt and clippy
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets -- -D warnings

test-cluster: setup ## the other tests of real processes that need nothing but Dipper
	$(TEST) --no-run
	scripts/test cluster

# etcd's tests mostly wait and have generous timeouts, so the remaining builds run beside them at idle priority.
test-compat: ## etcd's own tests, comparisons with etcd, clients, upgrades, the chart, other linters; needs Go and the git history. SHARD=1 runs a part
	@scripts/shard fraction >/dev/null && scripts/setup test
	$(BUILD_TESTED)
	scripts/beside $(MAKE) test-builds ::: tests/etcd/run $(DEV)/dipper --shard $$(scripts/shard fraction)
	scripts/test compat
	clients=$$(scripts/shard pick browser go python grpcio) && echo $$clients | xargs -r tests/clients/run $(DEV)/dipper

test-builds:
	scripts/lint
	python3 -B -m unittest discover -s bench
	PYTHONPATH=tests python3 -B -m unittest aging.test_verdict kinds.test_verdict release.test_libraries release.test_tag
	helm=$$(scripts/tool helm) && PATH="$$helm:$$PATH" PYTHONPATH=tests python3 -B -m helm.rendering
	$(TEST) --no-run
	scripts/age && scripts/etcd-3.5 && scripts/etcd-3.7 && scripts/release last dipper dipperctl

# Simulations write little, so they can run at idle priority without delaying the fsyncs of the other tests.
test-faults: ## disk and network faults, latency and memory bounds, injected bugs, more seeds; needs root. SHARD=1 runs a part
	@[ "$$(id -u)" = 0 ] || { echo "make test-faults needs root for namespaces and mounts" >&2; exit 1; }
	@scripts/shard fraction >/dev/null && scripts/setup test
	$(TEST) --no-run
	$(BUILD_TESTED)
	scripts/tool cargo-nextest && scripts/release last
	scripts/beside $(MAKE) test-simulated ::: scripts/test faults 'not ($(SIMULATIONS))'
	tests/availability/run $(DEV)/dipper --stores dipper --clients go --events ci --shard $$(scripts/shard fraction)
	tests/kinds/run $(DEV)/dipper --events recovery
	$(if $(filter all 2,$(SHARD)),tests/manual/run $(DEV)/dipper)
	$(if $(filter all 5,$(SHARD)),tests/robustness/run $(DEV)/dipper --runs 1 --faults all $(DIPPER_FIRST_SEED:%=--seed %))

test-simulated:
	scripts/test faults '$(SIMULATIONS)'
	$(if $(filter all 6,$(SHARD)),$(DEV)/jepsen mutants --rounds 1 --jobs 2)

msrv: setup ## check that the minimum Rust version compiles everything; needs rustup
	version=$$(sed -n 's/^rust-version = "\(.*\)"/\1.0/p' Cargo.toml) && rustup toolchain install $$version --profile minimal && \
		RUSTUP_TOOLCHAIN=$$version $(CARGO) check --locked --workspace --all-targets

### Long tests and benchmarks

test-full: lint test test-cluster test-compat test-faults ## every test; takes hours and needs root and 30 GB of disk
	tests/run all
	$(MAKE) judge-full
	bench/run soak

# Only the command line sets these. Some systems export NAME.
NAME =
ARGS =
suite: ## run one long test, as in NAME=helm ARGS="--only faults"; lists the names without NAME
	@tests/run "$(NAME)" $(ARGS)

bench: ## compare with etcd 3.7; ARGS=--quick takes 12 minutes. NAME=zones runs another benchmark, and NAME=help lists them
	@bench/run "$(NAME)" $(ARGS)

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
