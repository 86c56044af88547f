# Ballast. `make help` lists the targets.
#
# Everything built or downloaded goes under $(BALLAST_CACHE), so clones share their dependencies.

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help

export BALLAST_CACHE ?= $(HOME)/.cache/ballast
export CARGO_TARGET_DIR ?= $(BALLAST_CACHE)/target
export CARGO_TERM_COLOR ?= auto

# The build that `make run` and `make up` start: quick, release or dist (see Cargo.toml).
PROFILE = quick
SERVER = $(or $(BALLAST_BIN),$(CARGO_TARGET_DIR)/$(PROFILE)/ballast)
# With --workspace all programs get the same features, so no crate is compiled twice. The other
# profiles leave out the harness and the test features that it enables.
BUILD_QUICK = cargo build --locked --profile quick --workspace
BUILD_PRODUCTS = cargo build --locked -p ballast-server -p ballast-operator
BUILD = $(if $(filter quick,$(PROFILE)),$(BUILD_QUICK),$(BUILD_PRODUCTS) --profile $(PROFILE))

QUICK_E2E := $(CARGO_TARGET_DIR)/quick/ballast-e2e
# The targets for one kind of test use the dev build of the harness, which `check` builds anyway.
E2E := $(CARGO_TARGET_DIR)/debug/ballast-e2e

MEMBERS ?= 1
ROUNDS ?= 3
# `make bench` runs only these rows, and prints them instead of writing to docs.
ROWS ?=
# Another build of the server: `make bench` compares with it instead of etcd, and only prints the
# results; `make nemesis` upgrades to it and back.
OTHER ?=
# If set, `make bench` runs OTHER and this build at the same time instead of in turns.
TOGETHER ?=
# The size of the store in the `size` rows.
SIZE_MIB ?= 8192
SIZE_KEYS ?= 5000000
KEYS ?= 1000000
SEEDS ?= 5
SIM_SEEDS ?= 200
OPS ?= 500
# The storage engine for `make diff`. Empty means the server's default.
ENGINE ?=

.PHONY: help
help: ## this list
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{printf "  make %-14s %s\n", $$1, $$2}'

# ---- run -----------------------------------------------------------------------------------------

.PHONY: run up down status
run: packages ## a store on 127.0.0.1:2379 with its data in ./data; MEMBERS=3 for a cluster
	$(BUILD) --bin ballast
	$(if $(filter quick,$(PROFILE)),@echo "This is the quick build. To benchmark: make run PROFILE=release")
	exec ./.ci/run-members $(SERVER) $(MEMBERS)

up: packages ## a Kubernetes stored in Ballast, the operator, and a sample StoreCluster
	$(BUILD_QUICK) --bin ballast-e2e
	@$(MAKE) --no-print-directory --jobs=2 up-tools up-products
	BALLAST_BIN=$(SERVER) $(QUICK_E2E) up

# These two run side by side, so that neither core waits for a download or for a single crate.
.PHONY: up-tools up-products
up-tools:
	$(QUICK_E2E) prepare
up-products:
	MAKEFLAGS= MFLAGS= $(BUILD) --bin ballast --bin ballast-operator --bin kubectl-ballast

# Any harness that is already built will do for these.
ANY_E2E := $(firstword $(wildcard $(QUICK_E2E) $(E2E)) $(QUICK_E2E))
$(QUICK_E2E):
	./.ci/packages
	$(BUILD_QUICK) --bin ballast-e2e

down: $(ANY_E2E) ## stop what `make up` started and delete its state
	$(ANY_E2E) down

status: $(ANY_E2E) ## the processes of `make up` and their logs
	$(ANY_E2E) status

# ---- build ---------------------------------------------------------------------------------------

.PHONY: packages build build-server build-release build-mixed
packages: ## install the missing Debian packages that the build needs
	./.ci/packages

build-server: packages
	cargo build --release --locked -p ballast-server

build-release: packages
	$(BUILD_PRODUCTS) --release

# What `make test-all` tests: an optimised server beside the quick operator and plugin.
build-mixed: packages
	$(BUILD_QUICK) --bin ballast-operator --bin kubectl-ballast
	$(BUILD_QUICK) --bin ballast --config e2e/mixed-build.toml
	mkdir -p $(CARGO_TARGET_DIR)/mixed
	ln -f $(addprefix $(CARGO_TARGET_DIR)/quick/,ballast ballast-operator kubectl-ballast) \
		$(CARGO_TARGET_DIR)/mixed

build: build-release ## the release builds of the server and the operator, and the harness
	cargo build --locked --workspace

include packaging/packaging.mk

# ---- check: the inner loop. Never writes into the tree -------------------------------------------

# `make test` and `make test-all` check on the quick build, so that they compile no crate twice.
CHECK_PROFILE = dev

.PHONY: check lint test-cargo fix crds kube-fields commands
check: lint ## format, lints, unit and integration tests: minutes
	@$(MAKE) --no-print-directory test-cargo

# The suites have `test = false`, so --all-targets leaves them out.
lint: packages
	cargo fmt --all --check
	cargo clippy --workspace --locked --profile $(CHECK_PROFILE) --all-targets -- -D warnings
	cargo clippy --workspace --locked --profile $(CHECK_PROFILE) --test '*' -- -D warnings
	./.ci/deny
	./.ci/layers

test-cargo: packages
	cargo test --workspace --locked --profile $(CHECK_PROFILE) --no-fail-fast

fix: ## apply rustfmt's and clippy's automatic fixes
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

crds: ## regenerate crds/, the chart's copy and their reference page from the Rust types
	cargo run --locked --bin ballast-operator -- crds --write

kube-fields: ## regenerate the plugin's table of Kubernetes' fields from their Go types
	go run -C e2e/go/kubefields . table > operator/src/plugin/objects/fields.txt.new
	mv operator/src/plugin/objects/fields.txt.new operator/src/plugin/objects/fields.txt

commands: ## regenerate the reference page of the commands from their help
	BALLAST_WRITE=1 cargo test --workspace --locked --test commands

# ---- test: see docs/internals/testing.md ---------------------------------------------------------

RUNS ?= 10

# Builds the harness, which builds the rest and prints how long each phase took.
RUN_TIER = started=$$(date +%s); $(BUILD_QUICK) --bin ballast-e2e --bin ballast-packaging; \
	$(1) $(QUICK_E2E) test --started $$started --tier

.PHONY: test test-all test-busy test-full test-wire test-peers test-kube test-install
test: packages ## unit and integration tests, the short suites, and one real Kubernetes
	$(call RUN_TIER,BALLAST_BIN=$(or $(BALLAST_BIN),$(CARGO_TARGET_DIR)/quick/ballast)) first

test-all: packages ## what CI runs after `make test`: the lints, and the other suites on an optimised server
	$(call RUN_TIER) second

test-busy: ## all that CI runs, RUNS times, while one core is kept busy; stops at the first failure
	./.ci/busy $(RUNS) ./.ci/run

test-full: check build ## both tiers on the release build, and the long suites; resumable; writes test-report.md in the cache
	$(E2E) test --full --report $(BALLAST_CACHE)/test-report.md

test-wire: build ## etcdctl, snapshots, kill -9, differential
	$(E2E) test --only wire

test-peers: build ## Kubernetes' storage tests, etcd's own black-box tests
	$(E2E) test --only upstream

test-kube: build ## the suites that need the Kubernetes of `make up`
	$(E2E) test --only kube

test-install: build ## the Debian package, the image archives and the chart
	$(E2E) test --only install

# ---- measure -------------------------------------------------------------------------------------

LATENCY_TABLE ?= --write docs/benchmarks/latency.md

# The load generator shares the cores with the server, so it is optimised too.
MEASURE = BALLAST_BIN=$(CARGO_TARGET_DIR)/dist/ballast $(CARGO_TARGET_DIR)/release/ballast-e2e

.PHONY: bench bench-archive bench-nodes latency shares build-measure diff nemesis planted sim archive-rounds
build-measure: packages
	$(BUILD_PRODUCTS) --profile dist --bin ballast
	cargo build --release --locked -p ballast-e2e

bench: build-measure ## compare with etcd, to docs/benchmarks; takes ROUNDS, MEMBERS=3, ROWS=a,b
	$(MEASURE) bench --rounds $(ROUNDS) --members $(MEMBERS) --size-mib $(SIZE_MIB) --size-keys $(SIZE_KEYS) \
		$(if $(ROWS),--rows $(ROWS)) $(if $(OTHER),--other $(OTHER)) $(if $(TOGETHER),--together) \
		$(if $(ROWS)$(OTHER),,--write docs/benchmarks/$(if $(filter-out 1,$(MEMBERS)),three-members,one-member).md)

# With BALLAST_BIN, the harness of `make test` measures that server, and nothing else is built.
bench-archive: $(if $(BALLAST_BIN),packages,build-measure) ## loss, cost and restore time of the archive, to docs/benchmarks/archive.md; takes ROWS=a,b
	$(if $(BALLAST_BIN),$(BUILD_QUICK) --bin ballast-e2e)
	$(if $(BALLAST_BIN),$(QUICK_E2E),$(MEASURE)) bench-archive \
		$(if $(ROWS),--rows $(ROWS),--write docs/benchmarks/archive.md)

# With BALLAST_BIN only the harness is built. It is optimised, or it could not keep up. Only a run
# with the rows' own settings writes to the page.
NODES_OPTIONS = $(if $(SHORT),--short) $(if $(NODES),--nodes $(NODES)) $(if $(DURATION),--seconds $(DURATION)) \
	$(if $(DIVIDE),--divide $(DIVIDE)) $(if $(STRETCH),--stretch $(STRETCH)) $(if $(OTHER),--other $(OTHER))
bench-nodes: $(if $(BALLAST_BIN),packages,build-measure) ## Kubernetes' traffic beside etcd, to docs/benchmarks/nodes.md; takes SHORT=1, ROWS=a,b, ROUNDS, NODES, DURATION, DIVIDE, STRETCH, OTHER
	$(if $(BALLAST_BIN),cargo build --release --locked -p ballast-e2e)
	$(if $(BALLAST_BIN),$(CARGO_TARGET_DIR)/release/ballast-e2e,$(MEASURE)) bench-nodes $(if $(ROWS),--rows $(ROWS)) \
		$(if $(SHORT),,--rounds $(ROUNDS)) $(or $(strip $(NODES_OPTIONS)),--write docs/benchmarks/nodes.md)

latency: build-measure ## latency during compaction and defrag of KEYS keys, to docs/benchmarks/latency.md
	$(MEASURE) latency --keys $(KEYS) $(LATENCY_TABLE)

shares: build-measure ## latency beside a flooding client, with and without --client-share
	$(MEASURE) shares

diff: build ## compare etcd and Ballast on SEEDS random scripts of OPS operations
	$(E2E) diff --seeds $(SEEDS) --ops $(OPS) $(if $(ENGINE),--engine $(ENGINE))

MINUTES ?= 10
nemesis: build ## MINUTES of faults on three members under load; writes nemesis.md in the cache
	$(E2E) nemesis --minutes $(MINUTES) $(if $(OTHER),--other $(OTHER)) --report $(BALLAST_CACHE)/nemesis.md

.PHONY: soak
soak: $(if $(BALLAST_BIN),packages,build-mixed) ## a tenant's month on three members; takes DAYS, EVENTS=a,b; writes soak.md in the cache
	BALLAST_BIN=$(or $(BALLAST_BIN),$(CARGO_TARGET_DIR)/mixed/ballast) RUST_LIB_BACKTRACE=0 \
		BALLAST_SOAK_DAYS=$(DAYS) BALLAST_SOAK_EVENTS=$(EVENTS) \
		cargo test --workspace --locked --profile quick --test operator_suites soak:: -- --ignored --nocapture

sim: packages ## simulate a cluster with SIM_SEEDS seeds, starting at a random one
	BALLAST_SIM_SEEDS=$(SIM_SEEDS) cargo test --workspace --locked --test sim -- --nocapture \
		--skip random_histories

archive-rounds: packages ## restore an archive to 100 random points, and prove 100 bases under load
	BALLAST_TEST_FULL=1 cargo test --workspace --locked --profile $(CHECK_PROFILE) --test cluster \
		archive:: -- --include-ignored

FUZZ_SCALE ?= 50
.PHONY: fuzz
fuzz: packages ## fuzz the parsers FUZZ_SCALE times as long as `check` does, with a random seed
	BALLAST_FUZZ_SCALE=$(FUZZ_SCALE) BALLAST_FUZZ_SEED=$${BALLAST_FUZZ_SEED:-$$RANDOM} \
		cargo test --workspace --locked --test wire fuzz:: -- --nocapture

planted: build ## check that tests catch each bug in e2e/planted; writes planted.md in the cache
	$(E2E) planted --report $(BALLAST_CACHE)/planted.md
