#!/bin/sh
# A FlexVolume driver for the disk images beside it. The file VOLUME.node names the one node to which
# a volume is attached.
set -eu
disks=$(dirname "$0")/../../disks

succeed() { echo "{\"status\": \"Success\"${1:+, $1}}"; }
fail() { echo "{\"status\": \"Failure\", \"message\": \"$1\"}"; exit 1; }
volume_in() { echo "$1" | sed 's/.*pvOrVolumeName":"\([^"]*\)".*/\1/'; }
node_of() { cat "$disks/$1.node" 2>/dev/null || true; }

case $1 in
init) succeed '"capabilities": {"attach": true, "fsGroup": true, "selinuxRelabel": false}' ;;
attach)
    volume=$(volume_in "$2")
    holder=$(node_of "$volume")
    [ "${holder:-$3}" = "$3" ] || fail "$volume is attached to $holder"
    echo "$3" >"$disks/$volume.node"
    succeed "\"device\": \"$disks/$volume.xfs\""
    ;;
detach)
    [ "$(node_of "$2")" != "$3" ] || rm "$disks/$2.node"
    succeed
    ;;
isattached)
    attached=false
    [ "$(node_of "$(volume_in "$2")")" != "$3" ] || attached=true
    succeed "\"attached\": $attached"
    ;;
waitforattach) succeed "\"device\": \"$disks/$(volume_in "$3").xfs\"" ;;
mountdevice)
    # All nodes share one kernel, which would let a second one mount the same file system.
    [ -z "$(losetup --associated "$3")" ] || fail "another node still has $3 mounted"
    mkdir -p "$2"
    mount -o loop "$3" "$2"
    succeed
    ;;
# The kubelet's own code binds the volume into pods, and unmounts it.
*) echo '{"status": "Not supported"}'; exit 1 ;;
esac
