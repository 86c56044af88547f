# Runs the benchmarks (see README.md here). The Makefile includes this, and sets MEMBERS and OTHER.

ROUNDS ?= 3
# `make bench` runs only these rows, and prints them instead of writing a report.
ROWS ?=
# If set, `make bench` runs OTHER and this build at the same time instead of in turns.
TOGETHER ?=
# The size of the store in the `size` rows.
SIZE_MIB ?= 8192
SIZE_KEYS ?= 5000000
KEYS ?= 1000000
REPORTS = $(BALLAST_CACHE)/benchmarks
SLOW_TABLE ?= --write $(REPORTS)/slow-machines.md
LATENCY_TABLE ?= --write $(REPORTS)/latency.md

# The load generator shares the cores with the server, so it is optimised too.
BENCH = $(CARGO_TARGET_DIR)/release/ballast-bench
MEASURE = BALLAST_BIN=$(PROFILE_DIR)/ballast $(BENCH)

.PHONY: bench bench-archive bench-nodes bench-slow latency results shares build-bench build-measure
# The benchmarks measure the build that is packaged.
bench bench-archive bench-nodes latency results shares build-measure: PROFILE = fastest

bench bench-archive bench-nodes bench-slow latency: | $(REPORTS)
$(REPORTS):
	@mkdir -p $@

build-bench: packages
	cargo build --release --locked -p ballast-bench -p ballast-e2e

build-measure: build-bench
	$(BUILD) --bin ballast

results: needs-node needs-clone build-measure ## measure this commit beside etcd, and write the page of results; resumes
	$(MEASURE) results --rounds $(ROUNDS) --write docs/benchmarks/results.md --keep docs/benchmarks/rounds \
		--commit $$(git describe --always --dirty --abbrev=8 --exclude '*')

STARTS_KUBERNETES = $(if $(ROWS),$(findstring apiserver-list,$(ROWS))$(findstring disk-objects,$(ROWS)),$(filter 1,$(MEMBERS)))
bench: $(if $(STARTS_KUBERNETES),needs-node,needs-go) build-measure ## compare with etcd; takes ROUNDS, MEMBERS=3, ROWS=a,b
	$(MEASURE) bench --rounds $(ROUNDS) --members $(MEMBERS) --size-mib $(SIZE_MIB) --size-keys $(SIZE_KEYS) \
		$(if $(ROWS),--rows $(ROWS)) $(if $(OTHER),--other $(OTHER)) $(if $(TOGETHER),--together) \
		$(if $(ROWS)$(OTHER),,--write $(REPORTS)/$(if $(filter-out 1,$(MEMBERS)),three-members,one-member).md)

# With BALLAST_BIN, the dev build of the benchmark measures that server, and nothing else is built.
bench-archive: needs-root $(if $(BALLAST_BIN),packages,build-bench) ## loss, cost and restore time of the archive; takes ROWS=a,b
	$(if $(BALLAST_BIN),$(BUILD_DEV) --bin ballast-bench --bin ballast-e2e, \
		$(BUILD) --bin ballast --bin kubectl-ballast)
	$(if $(BALLAST_BIN),$(DEV)/ballast-bench,$(MEASURE)) bench-archive \
		$(if $(ROWS),--rows $(ROWS),--write $(REPORTS)/archive.md)

# With BALLAST_BIN only the benchmark is built. It is optimised, or it could not keep up. Only a run
# with the rows' own settings writes a report.
NODES_OPTIONS = $(if $(SHORT),--short) $(if $(NODES),--nodes $(NODES)) $(if $(DURATION),--seconds $(DURATION)) \
	$(if $(DIVIDE),--divide $(DIVIDE)) $(if $(STRETCH),--stretch $(STRETCH)) $(if $(OTHER),--other $(OTHER))
bench-nodes: needs-node $(if $(BALLAST_BIN),build-bench,build-measure) ## Kubernetes' traffic beside etcd; takes SHORT=1, ROWS=a,b, ROUNDS, NODES, DURATION, DIVIDE, STRETCH, OTHER
	$(if $(BALLAST_BIN),$(BENCH),$(MEASURE)) bench-nodes $(if $(ROWS),--rows $(ROWS)) \
		$(if $(SHORT),,--rounds $(ROUNDS)) $(or $(strip $(NODES_OPTIONS)),--write $(REPORTS)/nodes.md)

# The load is light, so the dev build of the benchmark will do. Only a whole run on three members
# without TLS writes a report.
SLOW_OPTIONS = $(if $(ROWS),--rows $(ROWS)) $(if $(filter-out 1 3,$(MEMBERS)),--members $(MEMBERS)) $(if $(TLS),--tls)
bench-slow: needs-root needs-go $(if $(BALLAST_BIN),,build-server) ## service on slow disks, links and names beside etcd; takes ROWS=a,b, MEMBERS=5, TLS=1
	$(BUILD_DEV) --bin ballast-bench --bin ballast-e2e
	BALLAST_BIN=$(or $(BALLAST_BIN),$(CARGO_TARGET_DIR)/release/ballast) $(DEV)/ballast-bench bench-slow \
		$(or $(strip $(SLOW_OPTIONS)),$(SLOW_TABLE))

latency: needs-go $(if $(BALLAST_BIN),build-bench,build-measure) ## latency beside etcd during compaction and defrag of KEYS keys
	$(if $(BALLAST_BIN),$(BENCH),$(MEASURE)) latency --keys $(KEYS) $(LATENCY_TABLE)

shares: build-measure ## latency beside a flooding client, with and without --client-share
	$(MEASURE) shares

