# The shell functions that laptop.rs gives to each script.
set -euo pipefail

# Usage: default_of ARGUMENT
default_of() {
    sed -n "s/^ARG $1=//p" Containerfile
}

# Makes the base images under the names that the Containerfile asks for, so that nothing is pulled.
# Usage: make_base_images DEBIAN.tar KUBECTL
make_base_images() {
    podman import --change 'ENV PATH=/stand-in/bin:/rust/bin:/usr/local/bin:/usr/bin' \
        --change 'ENV CARGO_HOME=/cargo' --change 'ENV CARGO_NET_OFFLINE=true' \
        "$1" "$(default_of RUST_IMAGE)"

    tar --create --dereference --transform 's,.*,bin/kubectl,' "$2" |
        podman import - "$(default_of KUBECTL_IMAGE)"
}

# Presses Ctrl-C once a command has printed TEXT, and prints the command's output and exit status.
# Usage: interrupt_at TEXT COMMAND...
interrupt_at() {
    local log status=0
    log=$(mktemp -p ~)

    # As on a terminal, the command has a process group of its own, and does not ignore the signal.
    setsid env --default-signal=INT "${@:2}" &>"$log" &
    until grep -qF "$1" "$log" || ! kill -0 $!; do
        sleep 0.1
    done
    kill -INT -- -$! || true
    wait $! || status=$?

    cat "$log"
    echo "exit status $status"
}

# Gives the machine less memory, for the rest of the script. Usage: set_memory MIB
set_memory() {
    sed "s/^MemTotal:.*/MemTotal: $(($1 * 1024)) kB/" /proc/meminfo >~/meminfo
    mount --bind ~/meminfo /proc/meminfo
}

# Replaces a program with one that prints TEXT, for the rest of the script.
# Usage: let_print PROGRAM TEXT
let_print() {
    local folder
    folder=$(mktemp -d -p ~)
    printf '#!/bin/sh\necho "%s"\n' "$2" | install /dev/stdin "$folder/$1"
    PATH=$folder:$PATH
}

# Usage: put_and_get IMAGE
put_and_get() {
    local url=http://127.0.0.1:5479 peer=http://127.0.0.1:5480
    podman run --detach --name member "$1" --data-dir=/var/lib/ballast/default \
        --listen-client-urls=$url --advertise-client-urls=$url --listen-peer-urls=$peer \
        --initial-advertise-peer-urls=$peer --initial-cluster=default=$peer >/dev/null

    etcdctl --endpoints=$url --dial-timeout=60s --command-timeout=60s put greeting hello
    etcdctl --endpoints=$url get greeting
    podman rm --force member >/dev/null
}
