# The targets that package Ballast, for the Makefile to include. See docs/install.md.
#
# These variables name programs that are already built, which are then not compiled:
#   BALLAST_BIN        the server, with ballast-operator and kubectl-ballast beside it
#   BALLAST_PACKAGING  the program of this folder
#   BALLAST_ETCDCTL    etcd's client, for the images that stand in for etcd's
# In the first and the last, a % stands for the architecture.

OUT = $(BALLAST_CACHE)/packages
# The folders that `make release` and `make docs` fill.
RELEASE = $(BALLAST_CACHE)/release
SITE = $(BALLAST_CACHE)/site
# Where `make install-plugin` installs: the folder of `cargo install`.
BINDIR = $(or $(CARGO_HOME),$(HOME)/.cargo)/bin
# amd64 or arm64. `make push` takes both, as amd64,arm64.
ARCH = $(NATIVE_ARCH)
# Whether to make the images that stand in for etcd's. Their etcdctl needs Go.
STAND_INS = $(if $(or $(BALLAST_ETCDCTL),$(shell command -v go || true)),true,false)

NATIVE_ARCH = $(subst x86_64,amd64,$(subst aarch64,arm64,$(shell echo $$HOSTTYPE)))
COMMA = ,
ARCHES = $(sort $(subst $(COMMA), ,$(ARCH)))
IS_FOREIGN = $(filter-out $(NATIVE_ARCH),$(ARCH))
CROSS = $(if $(IS_FOREIGN),./packaging/cross '$(ARCH)')
CROSS_TARGET = $(subst amd64,x86_64,$(subst arm64,aarch64,$(ARCH)))-unknown-linux-gnu
# A server for another architecture cannot run here, and so cannot be trained.
IS_UNTRAINED = $(and $(IS_FOREIGN),$(filter fastest,$(PROFILE)))
BUILD_UNTRAINED = echo "Building the profile dist for $(ARCH), because the guided build needs a machine of that architecture." && \
	$(CROSS) $(BUILD_PRODUCTS) --profile dist
CROSS_SERVER = $(CARGO_TARGET_DIR)/$(CROSS_TARGET)/$(if $(IS_UNTRAINED),dist,$(notdir $(PROFILE_DIR)))/ballast
# The folder of an architecture's image archives.
IMAGES_OF = $(OUT)$(addprefix /,$(filter-out $(NATIVE_ARCH),$(1)))

PACKAGING = $(or $(BALLAST_PACKAGING),$(DEV)/ballast-packaging)
PACK = $(CROSS) $(PACKAGING) $(if $(IS_FOREIGN),--arch $(ARCH))
PACKAGED_SERVER = $(or $(subst %,$(ARCH),$(BALLAST_BIN)),$(if $(IS_FOREIGN),$(CROSS_SERVER),$(SERVER)))
PACKAGED_DIR = $(dir $(PACKAGED_SERVER))
PACKAGED_ETCDCTL = $(subst %,$(ARCH),$(or $(BALLAST_ETCDCTL),$(abspath $(BALLAST_CACHE))/packaging/%/etcdctl))
CHECK_GUIDED = $(if $(and $(IS_FOREIGN),$(filter guided,$(PROFILE))), \
	$(error PROFILE=guided runs the server, and so cannot build for $(filter-out $(NATIVE_ARCH),$(ARCHES)) here))
# Compiles the named programs for ARCH.
COMPILE = $(if $(BALLAST_BIN),,$(CHECK_GUIDED)./.ci/packages && \
	$(if $(IS_UNTRAINED),$(BUILD_UNTRAINED),$(CROSS) $(BUILD)) $(addprefix --bin ,$(1)))
# With the flags of the harness, so that the two builds share their compiled packages.
BUILD_ETCDCTL = CGO_ENABLED=0 GOWORK=off $(CROSS) go build -C e2e/go/etcd -trimpath \
	-gcflags=all=-dwarf=false -ldflags='-s -w' -o $(PACKAGED_ETCDCTL) go.etcd.io/etcd/etcdctl/v3

.PHONY: programs packages-deb images push install-plugin release release-programs release-index release-push docs
install-plugin: PROFILE = dist
programs packages-deb images push release release-programs: PROFILE = fastest

# make and the shell split a path at these characters and at spaces. A recipe would then write to,
# or delete, the folder that the first part names.
SPECIAL = & ; | ( ) < > * ? [ { ' " ` \ $$ \#
PATHS = BALLAST_CACHE CARGO_TARGET_DIR OUT RELEASE BINDIR BALLAST_BIN BALLAST_PACKAGING BALLAST_ETCDCTL
IS_SPLIT = $(strip $(word 2,$(1)) $(foreach character,$(SPECIAL),$(findstring $(character),$(1))))

.PHONY: plain-paths
programs packages-deb images push install-plugin release release-programs release-index release-push: plain-paths
plain-paths:
	@$(foreach name,$(PATHS),$(if $(call IS_SPLIT,$($(name))), \
		$(error $(name) is '$($(name))', but make cannot use a path with a space or any of $(SPECIAL))))true

PROGRAMS = ballast ballast-operator kubectl-ballast
programs: ## the server, the operator and the plugin, in OUT; takes ARCH
	$(call COMPILE,$(PROGRAMS))
	install -D -t $(OUT) $(addprefix $(PACKAGED_DIR),$(PROGRAMS))

packages-deb: ## a Debian package of the server, in OUT; takes ARCH=arm64
	@./.ci/packages dpkg-dev
	$(call COMPILE,ballast)
	$(CROSS) ./packaging/deb/build $(PACKAGED_SERVER) $(OUT)

images: ## container image archives of the server and the operator, in OUT; takes ARCH=arm64
	$(if $(filter true false,$(STAND_INS)),,$(error STAND_INS is '$(STAND_INS)', but must be true or false))
	$(if $(BALLAST_ETCDCTL)$(filter false,$(STAND_INS)),,@./.ci/packages go)
	$(call COMPILE,ballast ballast-operator)
	$(if $(BALLAST_PACKAGING),,./.ci/packages && $(BUILD_DEV) --bin ballast-packaging)
	$(PACK) products $(PACKAGED_SERVER) $(PACKAGED_DIR)ballast-operator $(call IMAGES_OF,$(ARCH))
ifeq ($(STAND_INS),true)
	$(if $(BALLAST_ETCDCTL),,$(BUILD_ETCDCTL))
	$(PACK) stand-ins $(PACKAGED_SERVER) $(PACKAGED_ETCDCTL) $(call IMAGES_OF,$(ARCH))
else
	@echo "Left out: the images that stand in for etcd's, which need Go 1.27. The operator does not use them."
endif

# The script reads REGISTRY and PLAIN_HTTP from the environment, where make puts its arguments.
push: ## build the images, and push them and the chart to REGISTRY; takes ARCH=amd64,arm64, PLAIN_HTTP=true
	@$(if $(BALLAST_BIN),,$(CHECK_GUIDED))./packaging/push --check
	@for arch in $(filter-out $(NATIVE_ARCH),$(ARCHES)); do ./packaging/cross $$arch true; done
	@for arch in $(ARCHES); do $(MAKE) --no-print-directory images PROFILE=$(PROFILE) ARCH=$$arch; done
	@STAND_INS=$(STAND_INS) ./packaging/push $(PACKAGING) $(foreach arch,$(ARCHES),$(call IMAGES_OF,$(arch)))

# The scripts read REGISTRY, DOWNLOADS and RUNBOOKS from the environment.
release: ## all that a release consists of, in RELEASE; takes ARCH=amd64,arm64, REGISTRY, DOWNLOADS, RUNBOOKS
	@$(if $(BALLAST_BIN),,$(CHECK_GUIDED))./.ci/packages dpkg-dev jq && ./packaging/release $(RELEASE) check
	@for arch in $(ARCHES); do $(MAKE) --no-print-directory release-programs PROFILE=$(PROFILE) ARCH=$$arch; done
	@$(MAKE) --no-print-directory release-index

# The parts of `make release`, for a release that several machines build. The images go into a new
# folder, so that none of an earlier build is taken for this one's.
RELEASE_IMAGES = $(BALLAST_CACHE)/release-images
release-programs:
	@./.ci/packages dpkg-dev jq
	$(call COMPILE,$(PROGRAMS))
	./packaging/glibc-floor $(PACKAGED_SERVER) $(addprefix $(PACKAGED_DIR),$(filter-out ballast,$(PROGRAMS)))
	rm -rf $(RELEASE_IMAGES)
	@$(MAKE) --no-print-directory images BALLAST_BIN=$(PACKAGED_SERVER) OUT=$(RELEASE_IMAGES) NOTICES_REQUIRED=true
	$(CROSS) ./packaging/release $(RELEASE) linux $(ARCH) $(PACKAGED_DIR) \
		$(RELEASE_IMAGES)$(if $(IS_FOREIGN),/$(ARCH))

release-index:
	./packaging/release $(RELEASE) index

release-push:
	@./packaging/push --check
	$(if $(BALLAST_PACKAGING),,./.ci/packages && $(BUILD_DEV) --bin ballast-packaging)
	./packaging/release $(RELEASE) push $(PACKAGING)

docs: ## the manual as a site with search, in SITE; needs npm, and mdBook or conda-forge
	./packaging/site/build "$(patsubst ~/%,$(HOME)/%,$(SITE))"

install-plugin: ## install `kubectl ballast` in ~/.cargo/bin, or in BINDIR
	$(call COMPILE,kubectl-ballast)
	install -D $(PACKAGED_DIR)kubectl-ballast $(BINDIR)/kubectl-ballast
	ln -sf kubectl-ballast $(BINDIR)/kubectl_complete-ballast
