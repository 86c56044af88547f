#!/bin/bash
# Starts, backs up and restores a member as a script for etcd would, in the image with a shell.
set -euxo pipefail

start() {
    etcd --name "$(hostname)" --data-dir "$1" --log-level error &
    etcdctl --dial-timeout 1m --command-timeout 1m endpoint health
}

stop() {
    kill $!
    wait
}

start /var/lib/etcd
etcdctl put greeting hello
test "$(etcdctl member list | grep started | awk -F', ' '{ print $3 }')" = "$(hostname)"
test -f /var/lib/etcd/member/snap/db
stop

etcdutl defrag --data-dir /var/lib/etcd
start /var/lib/etcd
etcdctl snapshot save /tmp/backup.db
stop

etcdutl version | grep 'etcdutl version: 3'
etcdutl --write-out=table snapshot status /tmp/backup.db | grep 'TOTAL KEYS'
etcdutl --data-dir /tmp/restored snapshot restore /tmp/backup.db
start /tmp/restored
test "$(etcdctl get greeting --print-value-only)" = hello
