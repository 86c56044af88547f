# The targets that package Ballast, for the Makefile to include. See docs/server/install.md.
#
# These variables name programs that are already built, which are then not compiled:
#   BALLAST_BIN        the server, with ballast-operator and kubectl-ballast beside it
#   BALLAST_PACKAGING  the program of this folder
#   BALLAST_ETCDCTL    etcd's client, for the images that stand in for etcd's

OUT = $(BALLAST_CACHE)/packages
# Where `make install-plugin` installs: the folder of `cargo install`.
BINDIR = $(or $(CARGO_HOME),$(HOME)/.cargo)/bin

PACKAGING = $(or $(BALLAST_PACKAGING),$(DEV)/ballast-packaging)
PACKAGED_ETCDCTL = $(or $(BALLAST_ETCDCTL),$(abspath $(BALLAST_CACHE))/packaging/etcdctl)
# With the flags of the harness, so that the two builds share their compiled packages.
BUILD_ETCDCTL = CGO_ENABLED=0 GOWORK=off go build -C e2e/go/etcd -trimpath \
	-gcflags=all=-dwarf=false -ldflags='-s -w' -o $(PACKAGED_ETCDCTL) go.etcd.io/etcd/etcdctl/v3

.PHONY: packages-deb images push install-plugin
packages-deb images push install-plugin: PROFILE = dist

packages-deb: ## a Debian package of the server, in OUT
	./.ci/packages dpkg-dev
	$(if $(BALLAST_BIN),,$(BUILD) --bin ballast)
	./packaging/deb/build $(SERVER) $(OUT)

images: packages ## container image archives of the server and the operator, in OUT
	$(if $(BALLAST_BIN),,$(BUILD) --bin ballast --bin ballast-operator)
	$(if $(BALLAST_PACKAGING),,$(BUILD_DEV) --bin ballast-packaging)
	$(PACKAGING) products $(SERVER) $(dir $(SERVER))ballast-operator $(OUT)
ifeq ($(BALLAST_ETCDCTL),)
	@command -v go >/dev/null || { echo "the stand-ins for etcd's image need Go 1.26" >&2; exit 1; }
	$(BUILD_ETCDCTL)
endif
	$(PACKAGING) stand-ins $(SERVER) $(PACKAGED_ETCDCTL) $(OUT)

# The script reads REGISTRY and PLAIN_HTTP from the environment, where make puts its arguments.
push: ## build the images, and push them and the chart to REGISTRY; PLAIN_HTTP=true without TLS
	@./packaging/push --check
	@$(MAKE) --no-print-directory images PROFILE=$(PROFILE)
	@./packaging/push $(OUT)

install-plugin: packages ## install `kubectl ballast` in ~/.cargo/bin, or in BINDIR
	$(if $(BALLAST_BIN),,$(BUILD) --bin kubectl-ballast)
	install -D $(dir $(SERVER))kubectl-ballast $(BINDIR)/kubectl-ballast
