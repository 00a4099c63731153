# make run     three members on loopback that etcdctl can use at once; Ctrl-C stops them
# make test    what proves the product, on every change
# make bench   side by side with etcd 3.7, in one run
# make help    the rest
#
# Build products live outside of the clone, so that a clean clone need not compile RocksDB again.
export CARGO_TARGET_DIR ?= $(HOME)/.cache/dipper-target
CARGO := scripts/cargo
BIN := $(CARGO_TARGET_DIR)/dist
RELEASE := $(CARGO_TARGET_DIR)/release
JEPSEN := $(CARGO_TARGET_DIR)/sim/jepsen
# The binaries for tests. Examples bring the features of the tests' dependencies with them: without, all is compiled twice.
BUILD_TESTED := $(CARGO) build --release --workspace --bins --examples
BUILD_JEPSEN := $(CARGO) build --profile sim -p dipper-jepsen
TEST := $(CARGO) test --release --workspace

.PHONY: help setup build dist run test test-builds test-simulated test-full lint judge judge-full sim bench bench-large bench-nodes bench-backup bench-flood curve soak \
	test-archive test-move test-etcd test-kubernetes test-large test-clients test-monitoring test-packages test-patroni kubernetes clean
.DEFAULT_GOAL := help

help: ## this text
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 17

setup: ## installs what is missing to build and to run (apt packages when root)
	@scripts/setup build

build: setup ## the binaries dipper and dipperctl as they are measured and shipped
	$(CARGO) build --profile dist -p dipper-raft-node -p dipperctl --bins

dist: build ## packages of them: tarball, Debian package, OCI image; see docs/deploy.md
	@scripts/setup dist
	scripts/package $(BIN) $(CARGO_TARGET_DIR)/packages

# The build of the tests: whole-program optimization takes minutes, and nothing is measured here.
run: setup ## three members on loopback; Ctrl-C stops all
	$(CARGO) build --release -p dipper-raft-node -p dipperctl --bins
	@scripts/cluster $(RELEASE)/dipper

kubernetes: setup ## a Kubernetes over three members, ready for kubectl; Ctrl-C stops it. STORE=etcd: over etcd
	$(CARGO) build --release -p dipper-raft-node -p dipperctl --bins
	@scripts/kubernetes up $(RELEASE)/dipper

lint: setup ## formatting and clippy
	$(CARGO) fmt --all --check
	$(CARGO) clippy --release --workspace --all-targets -- -D warnings

# Tests of members mostly wait, so other work runs beside them on what they leave of the processors. Compilers write much, which
# holds up syncs: they run beside etcd's tests, whose time limits are wide, and only what writes little runs beside our own.
test: ## what proves the product, within 75 minutes on two cores with nothing cached
	@mkdir -p $(CARGO_TARGET_DIR) && rm -f $(CARGO_TARGET_DIR)/minutes $(CARGO_TARGET_DIR)/failures
	@scripts/part "system packages" scripts/setup test
	@scripts/part "RocksDB" $(CARGO) --version
	scripts/part "dipper, dipperctl and jepsen" $(BUILD_TESTED)
	scripts/part "etcd's own tests; beside them all other builds" scripts/beside $(MAKE) test-builds ::: scripts/etcd-tests $(RELEASE)/dipper
	scripts/part "tests; beside them simulations and clippy" scripts/beside $(MAKE) test-simulated lint ::: \
		scripts/tests $(TEST) --no-fail-fast -- --nocapture --test-threads=1 --skip sim:: --skip package::
	scripts/part "clients in Python and Go, and a browser" scripts/clients $(RELEASE)/dipper python grpcio go browser
	@scripts/part

test-builds:
	$(TEST) --no-run
	scripts/etcd-3.5 && scripts/etcd-3.7 && scripts/release first && scripts/release second && scripts/release last
	$(TEST) --test library package::

test-simulated:
	$(TEST) --tests sim:: -- --nocapture --test-threads=1
	$(RELEASE)/jepsen mutants --rounds 1 --jobs 2

test-full: test judge test-archive test-move test-etcd test-kubernetes test-packages test-large test-clients test-monitoring test-patroni judge-full ## that, and what takes hours, root and 30 GB of disk

# Release with debug assertions and overflow checks, in a directory of its own: every crate is compiled again, which
# is why no other target uses it. The traces must be those of the release build, or something is left to chance.
judge: setup ## simulated seeds with debug assertions, traces compared with the release build
	$(BUILD_TESTED)
	$(CARGO) build --profile judge -p dipper-jepsen
	$(CARGO_TARGET_DIR)/judge/jepsen sim --seeds 0..200 --jobs 2
	for seed in 1 2 3 4 5; do for profile in release judge; do \
		$(CARGO_TARGET_DIR)/$$profile/jepsen sim --seed $$seed | tail -n 1 > $(CARGO_TARGET_DIR)/trace-$$profile; done; \
		cmp $(CARGO_TARGET_DIR)/trace-release $(CARGO_TARGET_DIR)/trace-judge || exit 1; done

# The members are those that are shipped: the tests' build does too few operations in the time. Results stay outside of the clone, a
# directory for each commit: `make judge-full FULL=--resume` goes on, FULL="--part sim" runs a part. The report is written whatever they are.
JUDGED = $(BIN)/dipper
RESULTS = $(CARGO_TARGET_DIR)/judge-results/$(shell git rev-parse --short=12 HEAD)
judge-full: build ## the whole judge for 90 minutes on a quiet machine, and its report (needs root)
	@scripts/setup test
	$(BUILD_JEPSEN)
	well=0; $(JEPSEN) full --dipper $(JUDGED) --dir $(RESULTS) $(FULL) || well=$$?; \
		$(JEPSEN) report --from $(RESULTS) --to $(RESULTS)/report && exit $$well

sim: setup ## a thousand simulated seeds, and how many cluster-hours a CPU-hour gives
	$(BUILD_JEPSEN)
	$(JEPSEN) sim --seeds 0..1000 --jobs 2

test-packages: dist ## installs and runs the packages in a clean Debian, with and without systemd (needs root)
	@scripts/setup packages
	scripts/package-test $(CARGO_TARGET_DIR)/packages

test-large: build ## one member in 1 GiB of memory with 8 GB of data (needs root and 30 GB of disk)
	python3 -B bench/beyond_memory.py --dipper $(BIN)/dipper --load $(BIN)/dipperctl

test-archive: setup ## fifty restores from the bucket of a real S3 server that fails meanwhile (needs root)
	$(BUILD_TESTED)
	DIPPER_S3=$$(scripts/s3) DIPPER_RESTORES=50 $(TEST) --test commands bucket:: -- --ignored --nocapture

test-move: setup ## a live etcd of 1 GB moves to Dipper and back, and so does a Kubernetes
	$(BUILD_TESTED)
	$(TEST) --test commands moving:: -- --ignored --nocapture
	scripts/kubernetes move $(RELEASE)/dipper --nodes 50 --pods 500

test-etcd: setup ## etcd's own package of tests `e2e`, whole; `make test` runs its package `common`
	@scripts/setup test
	$(BUILD_TESTED)
	scripts/etcd-tests $(RELEASE)/dipper --e2e

test-kubernetes: setup ## its own tests; 1,000 nodes and 5,000 pods while the store is hurt, beside the same over etcd
	$(BUILD_TESTED)
	scripts/kubernetes-tests $(RELEASE)/dipper
	scripts/kubernetes test $(RELEASE)/dipper --nodes 1000 --pods 5000

test-clients: setup ## client libraries of five languages, each against three members
	@scripts/setup clients
	$(BUILD_TESTED)
	scripts/clients $(RELEASE)/dipper

test-monitoring: build ## alerts and dashboard, with a Prometheus that scrapes three members
	scripts/monitoring $(BIN)/dipper

test-patroni: build ## PostgreSQL under Patroni, with failures: no acknowledged row is lost
	scripts/patroni $(BIN)/dipper --logs $(CARGO_TARGET_DIR)/patroni-logs

# The limit of what is measured: a service that does nothing.
.PHONY: null
null: build
	$(CARGO) build --profile dist -p dipper-raft-node --example null_service

bench: null ## side by side with etcd 3.7; BENCH=--quick: five minutes
	scripts/bench $(BIN)

bench-large: null ## its rows of 20 GB, ten million keys, five million revisions; GB=4: less
	BENCH="--large $(or $(GB),20) $(BENCH)" scripts/bench $(BIN)

bench-nodes: build ## a million nodes, leases and pods on one member in 4 GB, and 300,000 on three (needs root and 40 GB of disk)
	python3 -B bench/nodes.py --dipper $(BIN)/dipper --load $(BIN)/dipperctl --nodes 1000000 --members 1
	python3 -B bench/nodes.py --dipper $(BIN)/dipper --load $(BIN)/dipperctl --nodes 300000 --members 3

bench-backup: build ## puts while a snapshot of 2 GB is saved, beside etcd 3.5.1
	python3 -B bench/backup.py --dipper $(BIN)/dipper --load $(BIN)/dipperctl --peer $$(scripts/etcd-3.5)

bench-flood: build ## writes and renewals beside a flood of lists and one of puts, beside etcd 3.7 (needs h2load)
	python3 -B bench/flood.py --dipper $(BIN)/dipper --load $(BIN)/dipperctl --peer $$(scripts/etcd-3.7)

MEASURED = --dipper $(BIN)/dipper --load $(BIN)/dipperctl --svg $(CARGO_TARGET_DIR)
curve: null ## cost per operation over keys, connections and watches, as a table and a picture
	python3 -B bench/curve.py $(MEASURED)/curve.svg --null $(BIN)/examples/null_service

soak: build ## an hour at half load: memory as a table and a picture, and why operations were slow
	python3 -B bench/soak.py $(MEASURED)/soak.svg

clean: ## removes the build products, RocksDB's included
	rm -rf $(CARGO_TARGET_DIR)
