#!/usr/bin/env bash
# Fills a disk for some seconds, and then frees the space. The directory must not be on the root file system, because
# filling that would affect every program on the host.
#
#   disk.sh --directory DIR [--seconds 10] [--leave BYTES] [--at-most BYTES]
#   disk.sh --make DIR [--size 768M]     creates a small ext4 file system in a file, and mounts it on DIR (needs root)
#   disk.sh --remove DIR                 unmounts it and deletes the file
#
# --at-most limits the bytes written (default 4 GiB). For slow disks, failed fsyncs and lost unsynced writes, see
# `jepsen process disk --help`.
#
# Example: a member on a disk of its own that is full for ten seconds
#   disk.sh --make /tmp/m0 && dipper --data-dir /tmp/m0/data ... &
#   disk.sh --directory /tmp/m0 --seconds 10
set -euo pipefail
usage() { sed -n '2,/^set /{/^set /d;s/^# \{0,1\}//;p}' "$0"; }
fail() { echo "disk.sh: $*" >&2; exit 1; }

directory="" seconds=10 leave=0 most=$((4 << 30)) make="" remove="" size=768M
while [ $# -gt 0 ]; do
    case $1 in
        --help) usage; exit 0 ;;
        --directory) directory=$2; shift 2 ;;
        --seconds) seconds=$2; shift 2 ;;
        --leave) leave=$2; shift 2 ;;
        --at-most) most=$2; shift 2 ;;
        --make) make=$2; shift 2 ;;
        --remove) remove=$2; shift 2 ;;
        --size) size=$2; shift 2 ;;
        *) fail "unknown: $1 (try --help)" ;;
    esac
done
if [ -n "$make" ]; then
    make=$(realpath -m "$make")
    [ ! -e "$make.img" ] && [ ! -L "$make.img" ] || fail "$make.img exists, and would be overwritten"
    mkdir -p "$make"
    ! mountpoint -q "$make" || fail "something is mounted on $make"
    [ -z "$(ls -A "$make")" ] || fail "$make is not empty, and the disk would hide its files"
    trap 'mountpoint -q "$make" || rm -f "$make.img"' EXIT
    truncate -s "$size" "$make.img"
    mkfs.ext4 -q -m 0 "$make.img"
    mount -o loop "$make.img" "$make"
    echo "$make is a disk of $size"
    exit 0
fi
if [ -n "$remove" ]; then
    remove=$(realpath -m "$remove")
    device=$(findmnt -no SOURCE --mountpoint "$remove") &&
        losetup -nO NAME -j "$remove.img" | grep -qxF "$device" || fail "$remove is no disk that this script has mounted"
    umount "$remove"
    rm "$remove.img"
    rmdir "$remove"
    exit 0
fi
[ -n "$directory" ] || { usage >&2; exit 1; }
[ -d "$directory" ] || fail "$directory is no directory"
[[ $seconds =~ ^[0-9]{1,4}(\.[0-9]+)?$ && $seconds =~ [1-9] ]] && [ "${seconds%.*}" -le 3600 ] ||
    fail "--seconds must be above 0 and at most 3600"
[[ $leave =~ ^(0|[1-9][0-9]*)$ && $most =~ ^[1-9][0-9]*$ ]] || fail "--leave and --at-most must be numbers of bytes"
# Subvolumes of btrfs have device numbers of their own, but share the space of one device.
disk_of() { df --output=source "$1" | grep '^/dev/' || stat -c %d "$1"; }
[ "$(disk_of "$directory")" != "$(disk_of /)" ] || fail "$directory is on the root disk"
free() { df --output=avail -B1 "$directory" | tail -n 1 | tr -d ' '; }
take=$(($(free) - leave))
[ "$take" -gt 0 ] || fail "there are only $(free) bytes free"
[ "$take" -le "$most" ] || fail "$take bytes are more than --at-most $most"
ballast=$directory/.ballast-$$
give_back() { rm -f "$ballast"; }
# A second signal must not interrupt the cleanup.
signals=(HUP INT QUIT PIPE TERM)
trap 'trap "" "${signals[@]}"; exit 130' "${signals[@]}"
trap 'trap "" "${signals[@]}"; give_back; jobs -p | xargs -r kill 2>/dev/null || true' EXIT
fallocate -l "$take" "$ballast" 2>/dev/null || true
# Without --leave, fill the remaining space block by block.
[ "$leave" != 0 ] || dd if=/dev/zero of="$ballast" bs=4096 oflag=append conv=notrunc count=$((most / 4096)) 2>/dev/null || true
[ -s "$ballast" ] && [ "$(free)" -le $((leave + (16 << 20))) ] || fail "no effect: $(free) bytes are free"
echo "$directory has $(free) bytes free"
sleep "$seconds" &
wait $!
give_back
echo "$directory has $(free) bytes free again"
