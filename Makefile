# Ballast. `make help` lists the targets.
#
# Everything built or downloaded goes under $(BALLAST_CACHE), so clones share their dependencies.

SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help

export BALLAST_CACHE ?= $(HOME)/.cache/ballast
export CARGO_TARGET_DIR ?= $(BALLAST_CACHE)/target
export CARGO_TERM_COLOR ?= auto

# Cargo follows the cores and their quota, but not the memory.
JOBS_FOR_MEMORY := $(shell ./.ci/jobs build 2>/dev/null)
ifneq ($(JOBS_FOR_MEMORY),)
export CARGO_BUILD_JOBS ?= $(JOBS_FOR_MEMORY)
endif

# The build that `make run` and `make up` start: dev, release, dist (see Cargo.toml), guided or
# fastest (see packaging/guided).
PROFILE = dev
DEV = $(CARGO_TARGET_DIR)/debug
IS_DEV = $(filter dev,$(PROFILE))
PROFILE_DIR = $(if $(IS_DEV),$(DEV),$(CARGO_TARGET_DIR)/$(PROFILE))
SERVER = $(or $(BALLAST_BIN),$(PROFILE_DIR)/ballast)
E2E = $(DEV)/ballast-e2e
# The searches with bounds on time need an optimised server, and build one unless they are given one.
OPTIMISED_SERVER = $(or $(BALLAST_BIN),$(CARGO_TARGET_DIR)/mixed/ballast)
NEEDS_OPTIMISED_SERVER = $(if $(BALLAST_BIN),,build-mixed)
# The other profiles leave out the features that only tests need (see e2e/features).
BUILD_DEV = ./.ci/remind cargo build --locked --workspace
BUILD_PRODUCTS = ./.ci/remind cargo build --locked -p ballast-server -p ballast-operator
BUILD_guided = ./packaging/guided
BUILD_fastest = ./packaging/guided --or-dist
BUILD_OPTIMISED = $(or $(BUILD_$(PROFILE)),$(BUILD_PRODUCTS) --profile $(PROFILE))
BUILD = $(if $(IS_DEV),$(BUILD_DEV),$(BUILD_OPTIMISED))

MEMBERS ?= 1
# The client port of `make run`. A PORT in the environment is meant for some other program.
PORT = 2379
# Another build of the server: `make bench` compares with it instead of etcd, and only prints the
# results; `make nemesis` upgrades to it and back.
OTHER ?=
SEEDS ?= 5
SIM_SEEDS ?= 200
OPS ?= 500
# The storage engine for `make diff`. Empty means the server's default.
ENGINE ?=

.PHONY: help
help: ## this list
	@./.ci/make-help Makefile

# ---- run -----------------------------------------------------------------------------------------

##@ Run
.PHONY: run up down status
run: packages ## a store on 127.0.0.1:2379 with its data in ./data; takes PORT, and MEMBERS=3 for a cluster
	@./.ci/run-members --check '$(MEMBERS)' '$(PORT)'
	$(BUILD) --bin ballast
	$(if $(IS_DEV),@echo "This build is not optimised. To benchmark: make run PROFILE=release")
	exec ./.ci/run-members $(SERVER) $(MEMBERS) $(PORT)

up: needs-node ## a Kubernetes stored in Ballast, the operator, and a sample StoreCluster; needs root and Go
	$(BUILD_DEV) --bin ballast-e2e
	@$(MAKE) --no-print-directory --jobs=2 up-tools up-products
	BALLAST_BIN=$(SERVER) $(E2E) up

# These two run side by side, so that neither core waits for a download or for a single crate.
.PHONY: up-tools up-products
up-tools:
	$(E2E) prepare
up-products:
	MAKEFLAGS= MFLAGS= $(BUILD) --bin ballast --bin ballast-operator --bin kubectl-ballast

# These two take the harness as it was last built.
$(E2E):
	@./.ci/packages
	$(BUILD_DEV) --bin ballast-e2e

down: needs-root $(E2E) ## stop what `make up` started and delete its state
	$(E2E) down

status: $(E2E) ## the processes of `make up` and their logs
	$(E2E) status

# ---- what a target needs of the machine, checked before anything is compiled ---------------------

##@ Build
.PHONY: packages needs-test needs-root needs-go needs-node needs-clone
packages: ## check for what the build needs; as root on Debian, install it
	@./.ci/packages build
needs-test:
	@./.ci/packages build test
needs-root:
	@./.ci/packages root
needs-go:
	@./.ci/packages build go
needs-node:
	@./.ci/packages root build test go node
needs-clone:
	@git rev-parse HEAD >/dev/null || { echo "this target needs a clone that git can read" >&2; exit 1; }

# ---- build ---------------------------------------------------------------------------------------

.PHONY: build build-server build-mixed
build-server: packages
	cargo build --release --locked -p ballast-server

# What `make test-all` tests: an optimised server beside the dev operator and plugin.
build-mixed: packages
	$(BUILD_DEV) --bin ballast-operator --bin kubectl-ballast
	$(BUILD_DEV) --bin ballast --config e2e/mixed-build.toml
	mkdir -p $(CARGO_TARGET_DIR)/mixed
	ln -f $(addprefix $(DEV)/,ballast ballast-operator kubectl-ballast) \
		$(CARGO_TARGET_DIR)/mixed

build: packages ## the release builds of the server and the operator, and the harness
	$(BUILD_PRODUCTS) --release
	cargo build --locked --workspace

##@ Package and release
include packaging/packaging.mk

# ---- check: the inner loop. Never writes into the tree -------------------------------------------

CHECK_PROFILE = dev
CHECKED = $(if $(filter-out dev,$(CHECK_PROFILE)),--profile $(CHECK_PROFILE))

##@ Check and generate
.PHONY: check lint test-one fix crds kube-fields kube-values commands
check: needs-test lint ## the lints, and all of the products' and the harness's own tests
	./.ci/cargo-test --workspace $(CHECKED)

# The suites have `test = false`, so --all-targets leaves them out.
lint: packages
	cargo fmt --all --check
	cargo clippy --workspace --locked $(CHECKED) --all-targets -- -D warnings
	cargo clippy --workspace --locked $(CHECKED) --test '*' -- -D warnings
	./.ci/deny
	./.ci/layers

test-one: needs-test ## the tests whose names contain T, or the suite T; builds only what they need
	@./.ci/test-one "$${T:-}"

fix: ## apply rustfmt's and clippy's automatic fixes
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

crds: ## regenerate crds/, the chart's copy and their reference page from the Rust types
	cargo run --locked --bin ballast-operator -- crds --write

kube-fields: ## regenerate the plugin's table of Kubernetes' fields from their Go types
	go run -C e2e/go/kubefields . table > operator/plugin/src/objects/fields.txt.new
	mv operator/plugin/src/objects/fields.txt.new operator/plugin/src/objects/fields.txt

kube-values: ## regenerate the tests' compressed values with Kubernetes' library; needs Go 1.27
	go run -C e2e/go/compressed . > e2e/testkit/src/compressed/samples.jsonl.new
	mv e2e/testkit/src/compressed/samples.jsonl.new e2e/testkit/src/compressed/samples.jsonl

commands: ## regenerate the reference pages of the commands and the flags from their help
	BALLAST_WRITE=1 cargo test --workspace --locked --test wire commands::

# ---- test: see docs/internals/testing.md ---------------------------------------------------------

##@ Test
.PHONY: test test-all test-harness lint-scripts flakes test-busy test-full
test: needs-test ## the products' own tests but the costly ones: real servers, both simulations, the released data
	./.ci/cargo-test --without .ci/costly-tests

.PHONY: test-costly test-costs
test-costly: needs-test ## the tests that `make test` leaves to `make test-all`, from the same build
	./.ci/cargo-test --only .ci/costly-tests

test-costs: needs-test ## the CPU time of each of the products' own tests
	@./.ci/test-costs

# The harness builds the rest, and prints how long each phase took.
test-all: needs-node needs-clone ## what CI runs after `make test`: the costly tests, the lints and the suites; needs root and Go
	started=$$(date +%s); $(BUILD_DEV) --bin ballast-e2e --bin ballast-packaging; \
		$(E2E) test --started $$started --ci

test-harness: needs-test
	$(BUILD_DEV) --bin ballast
	./.ci/cargo-test -p ballast-features -p ballast-e2e -p ballast-bench -p ballast-packaging

lint-scripts:
	@./.ci/packages shellcheck
	git grep -lE '^#!/.*sh$$' -- .ci packaging e2e/bench e2e/src e2e/tests/install/kind server/fuzz | \
		xargs shellcheck

flakes: needs-test needs-clone ## repeat the tests that a change adds or touches, on one busy CPU; takes BASE, RUNS
	@./.ci/flakes

test-busy: needs-node ## all that CI runs, RUNS times, while one core is kept busy; stops at the first failure
	./.ci/busy $(or $(RUNS),10) ./.ci/run

# A RECORD or a GROUP in the environment is meant for some other program.
RECORD =
GROUP =
# A candidate is tested as it is shipped. `release` builds in less than half the time.
test-full: PROFILE = $(if $(CANDIDATE_RECORD),guided,release)
test-full: valid-minutes needs-node needs-clone ## the gate's suites; takes SUITES=a,b, GROUP and PROFILE, or RECORD=FILE and MINUTES for a candidate
ifeq ($(RECORD),)
	$(if $(BALLAST_BIN),,$(BUILD) $(addprefix --bin ,$(PROGRAMS)))
	$(BUILD_DEV) --bin ballast-e2e --bin ballast-packaging
	MAKEFLAGS= BALLAST_BIN=$(SERVER) $(E2E) test --full $(if $(SUITES),--name '$(SUITES)') $(if $(GROUP),--only '$(GROUP)') \
		$(if $(CANDIDATE_RECORD),--record '$(CANDIDATE_RECORD)') $(if $(MINUTES),--minutes $(MINUTES))
else
	./.ci/candidate '$(RECORD)'
endif

.PHONY: record-candidate record-mend record-check
record-candidate record-mend record-check: RECORD = e2e/record.jsonl
ON_RECORD = $(BUILD_DEV) --bin ballast-e2e && $(E2E) record '$(RECORD)'
record-candidate: packages needs-clone ## make the last commit the candidate of RECORD; every suite is then due
	$(ON_RECORD) candidate

record-mend: packages needs-clone ## let RECORD go on with the last commit; takes REPEAT=a,b, the suites that the mend can affect
	$(ON_RECORD) mend $(if $(REPEAT),--repeat '$(REPEAT)')

record-check: packages needs-clone ## print RECORD, and fail unless it allows a release of the last commit
	$(ON_RECORD) check

.PHONY: valid-minutes
valid-minutes:
	@[[ $${MINUTES:-1} =~ ^[1-9][0-9]{0,5}$$ ]] || \
		{ echo "MINUTES is '$$MINUTES', but must be a positive number, as in MINUTES=90" >&2; exit 2; }
	@[[ -z $${MINUTES:-} || -n '$(RECORD)$(CANDIDATE_RECORD)' ]] || \
		{ echo "MINUTES needs a record, from which the next run goes on: add RECORD=FILE" >&2; exit 2; }

# ---- measure -------------------------------------------------------------------------------------

##@ Measure
include e2e/bench/bench.mk

# These search for new faults. All other targets take a fixed seed.
administrator archive-rounds diff fuzz nemesis sim stalls: export BALLAST_SEED ?= random
# These test an optimised build, in which most assertions are off by default.
diff nemesis test-full: export BALLAST_ASSERT_ALL ?= 1

##@ Search for faults
.PHONY: diff nemesis planted sim archive-rounds
diff: needs-go build ## compare etcd and Ballast on SEEDS random scripts of OPS operations
	$(E2E) diff --seeds $(SEEDS) --ops $(OPS) $(if $(ENGINE),--engine $(ENGINE))

nemesis: needs-root needs-go build ## MINUTES of faults on three members under load; writes nemesis.md in the cache
	$(E2E) nemesis --minutes $(or $(MINUTES),10) $(if $(OTHER),--other $(OTHER)) --report $(BALLAST_CACHE)/nemesis.md

.PHONY: soak
soak: needs-node $(NEEDS_OPTIMISED_SERVER) ## a tenant's month on three members; takes DAYS, EVENTS=a,b; writes soak.md in the cache
	BALLAST_BIN=$(OPTIMISED_SERVER) RUST_LIB_BACKTRACE=0 \
		BALLAST_SOAK_DAYS=$(DAYS) BALLAST_SOAK_EVENTS=$(EVENTS) \
		cargo test --workspace --locked --test operator_suites soak:: -- --ignored --nocapture

# A seed gives the same trace in the optimised build, where it takes far less time.
sim: packages ## simulate a cluster with SIM_SEEDS seeds, starting at a random one
	BALLAST_SIM_SEEDS=$(SIM_SEEDS) cargo test --locked -p ballast-features -p ballast-server \
		--config e2e/mixed-build.toml --test sim -- --nocapture

.PHONY: sim-slow
sim-slow: packages ## simulate slow disks, links and names for longer than `make test` does
	cargo test --locked -p ballast-features -p ballast-server --test sim -- --ignored

.PHONY: administrator
administrator: packages $(NEEDS_OPTIMISED_SERVER) ## play 100 histories of an administrator's mistakes on real members
	BALLAST_TEST_SERVER=$(OPTIMISED_SERVER) \
		cargo test --workspace --locked --test cluster administrator:: -- --ignored --nocapture

.PHONY: stalls test-one-cpu
stalls: needs-test $(NEEDS_OPTIMISED_SERVER) ## stall or overload what real members wait for, in 200 seeded runs
	BALLAST_TEST_SERVER=$(OPTIMISED_SERVER) \
		cargo test --workspace --locked --test cluster stalls:: -- --ignored --nocapture

test-one-cpu: needs-test ## the tests of clusters, with all their members on one CPU
	cargo test --workspace --locked --test cluster --no-run
	cpu=$$(taskset --cpu-list --pid $$$$ | grep -oE '[0-9]+$$'); \
		taskset --cpu-list $$cpu cargo test --workspace --locked --test cluster -- --test-threads 2

BALLAST_HISTORIES ?= 10000
.PHONY: histories
histories: packages ## simulate the operator with BALLAST_HISTORIES random histories of each kind
	BALLAST_HISTORIES=$(BALLAST_HISTORIES) cargo test --locked -p ballast-features -p ballast-operator \
		--test sim random_histories -- --test-threads 1 --nocapture

archive-rounds: packages ## restore an archive to 100 random points, prove 100 bases under load, and play 24 histories of mistakes
	BALLAST_TEST_FULL=1 cargo test --workspace --locked $(CHECKED) --test cluster \
		archive:: -- --include-ignored
	BALLAST_ARCHIVE_SEEDS=$${BALLAST_ARCHIVE_SEEDS:-24} cargo test --locked $(CHECKED) \
		-p ballast-features -p ballast-server --lib archive::tests::people

.PHONY: archive-requests
archive-requests: packages ## count an archiver's requests beside a week of segments, on a simulated clock
	cargo test --locked -p ballast-features -p ballast-server --lib archive::tests::listings -- \
		--ignored --nocapture

FUZZ_SCALE ?= 50
.PHONY: fuzz
fuzz: packages ## fuzz the parsers FUZZ_SCALE times as long as `check` does, with a random seed
	BALLAST_FUZZ_SCALE=$(FUZZ_SCALE) cargo test --workspace --locked --test wire fuzz:: -- --nocapture

.PHONY: fuzz-guided
fuzz-guided: packages ## fuzz each parser for five minutes under libFuzzer; takes FUZZ_TARGETS, FUZZ_SECONDS
	@./server/fuzz/run

planted: needs-root needs-go ## check that tests catch each bug in e2e/planted; resumes; writes planted.md in the cache
	$(BUILD_DEV) --bin ballast-e2e
	$(E2E) planted --resume --report $(BALLAST_CACHE)/planted.md
