# The shell functions of containerfile.rs.
set -euo pipefail

buildah() {
    command buildah --root "$HOME/storage" --runroot "$HOME/run" --storage-driver overlay "$@"
}

# Usage: make_base_images DEBIAN.tar KUBECTL
make_base_images() {
    local container
    container=$(buildah from scratch)
    buildah add "$container" "$1" /
    buildah config --env PATH=/rust/bin:/usr/local/bin:/usr/bin \
        --env "CARGO_HOME=$CARGO_HOME" --env CARGO_NET_OFFLINE=true "$container"
    buildah commit --rm "$container" localhost/base-rust

    container=$(buildah from scratch)
    buildah copy "$container" "$2" /bin/kubectl
    buildah commit --rm "$container" localhost/base-kubectl
}

# The tutorial's $DOCKER. Like Docker and Podman it keeps layers, so all targets share one build.
DOCKER=on_base_images
on_base_images() {
    buildah "$1" --layers --pull-never --network host \
        --build-arg RUST_IMAGE=localhost/base-rust --build-arg KUBECTL_IMAGE=localhost/base-kubectl \
        --volume "$TOOLCHAIN:/rust:ro" --volume "$CARGO_HOME/registry:$CARGO_HOME/registry:ro" \
        "${@:2}" >&2
}

# Runs a command as the image's user. Usage: run IMAGE COMMAND...
run() {
    buildah run --network host "$(buildah from --pull-never "localhost/$1")" -- "${@:2}"
}

# Usage: put_and_get IMAGE ETCDCTL
put_and_get() {
    local url=http://127.0.0.1:2379
    ip link set lo up
    run "$1" ballast --data-dir=/var/lib/ballast/default \
        --listen-client-urls=$url --advertise-client-urls=$url >&2 &
    "$2" --endpoints=$url --dial-timeout=60s --command-timeout=60s put greeting hello
    "$2" --endpoints=$url get greeting
}
