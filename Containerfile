# Builds Ballast with Docker or Podman alone. See docs/install.md.
#
#   docker build -f Containerfile --target ballast -t ballast .
#
# The targets:
#   ballast, ballast-operator   the same images as `make images` writes
#   plugin                      only the file kubectl-ballast, for --output
#   shell                       bash, kubectl and the plugin, for a machine that is not Linux

# Needs Rust, make, a C compiler, pkg-config and OpenSSL's headers. The images get its C library.
ARG RUST_IMAGE=docker.io/library/rust:1.100.1-bookworm
# Only `shell` uses it.
ARG KUBECTL_IMAGE=docker.io/rancher/kubectl:v1.36.2

FROM $RUST_IMAGE AS build
# See "Build profiles" in docs/install.md. The default trains the server, on loopback.
ARG PROFILE=fastest
WORKDIR /src
COPY . .
# Compiles the programs, and lays out each image's file system: the program, its shared libraries,
# their licence notices, and /tmp.
#
# One lock guards both caches. It must be on the last mount: Podman 4.3 releases no other, and then
# waits forever in the next step that needs it.
#
# Cargo compares file times, so without `touch` it could take another clone's build from the cache.
RUN --mount=type=cache,id=ballast-crates,target=/usr/local/cargo/registry \
    --mount=type=cache,id=ballast-target,target=/target,sharing=locked \
    set -e; \
    find . -type f -exec touch {} +; \
    CARGO_INCREMENTAL=0 CARGO_TARGET_DIR="/target/$(uname -m)" \
        make programs PROFILE="$PROFILE" OUT=/programs; \
    strip --strip-debug /programs/*; \
    for name in ballast ballast-operator; do \
        install -D "/programs/$name" "/images/$name/usr/local/bin/$name"; \
        packaging/libraries "/programs/$name" >/tmp/libraries; \
        while IFS=$(printf '\t') read -r file inside; do \
            install -D "$file" "/images/$name$inside"; \
        done </tmp/libraries; \
        cut -f 1 /tmp/libraries | xargs -d '\n' packaging/notices "$name" >/tmp/NOTICES; \
        install -D -m 644 /tmp/NOTICES "/images/$name/usr/share/doc/ballast/NOTICES"; \
        install -d -m 1777 "/images/$name/tmp"; \
    done; \
    install -d -o 65532 -g 65532 /images/ballast/var/lib/ballast

FROM scratch AS plugin
COPY --from=build /programs/kubectl-ballast /

FROM $KUBECTL_IMAGE AS kubectl

FROM $RUST_IMAGE AS shell
COPY --from=kubectl /bin/kubectl /usr/local/bin/
COPY --from=build /programs/kubectl-ballast /usr/local/bin/
# The plugin is built from the same crates as the operator.
COPY --from=build /images/ballast-operator/usr/share/doc/ballast /usr/share/doc/ballast
WORKDIR /ballast
CMD ["bash"]

FROM scratch AS ballast-operator
COPY --from=build /images/ballast-operator /
ENV PATH=/usr/local/bin
WORKDIR /
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/ballast-operator"]

FROM scratch AS ballast
COPY --from=build /images/ballast /
ENV PATH=/usr/local/bin
WORKDIR /
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/ballast"]
