#!/usr/bin/env bash
# Flips bits in a file that no process has open, and keeps a copy of the original.
#
#   rot.sh --file FILE [--bits 1] [--seed N]      FILE.sound is the copy
#   rot.sh --restore FILE
#
# Damage only a minority of the members, because data that is damaged on a quorum can be lost.
#
# Example: one bit in the log of a stopped member
#   rot.sh --file /var/lib/m0/raft/000008.log --bits 1
set -euo pipefail
usage() { sed -n '2,/^set /{/^set /d;s/^# \{0,1\}//;p}' "$0"; }
fail() { echo "rot.sh: $*" >&2; exit 1; }

file="" bits=1 seed=$RANDOM restore=""
while [ $# -gt 0 ]; do
    case $1 in
        --help) usage; exit 0 ;;
        --file) file=$2; shift 2 ;;
        --bits) bits=$2; shift 2 ;;
        --seed) seed=$2; shift 2 ;;
        --restore) restore=$2; shift 2 ;;
        *) fail "unknown: $1 (try --help)" ;;
    esac
done
if [ -n "$restore" ]; then
    [ -f "$restore.sound" ] || fail "there is no $restore.sound"
    mv "$restore.sound" "$restore"
    exit 0
fi
[ -n "$file" ] || { usage >&2; exit 1; }
[ -f "$file" ] && [ -s "$file" ] || fail "$file is missing, empty or no regular file"
[ "$bits" -ge 1 ] && [ "$bits" -le 10000 ] || fail "--bits must be between 1 and 10000"
# The file may also be a running program or one of its libraries. Processes can exit during the search.
real=$(readlink -f "$file")
holders=$(
    find /proc/[0-9]*/fd -maxdepth 1 -type l -printf '%l\n' 2>/dev/null | grep -xF -- "$real" || true
    cat /proc/[0-9]*/maps 2>/dev/null | sed 's|^[^/]*||' | grep -xF -- "$real" || true
)
[ -z "$holders" ] || fail "$file is open in a process; stop it first"
[ ! -e "$file.sound" ] || fail "$file.sound exists: restore it first"

# Unless the script succeeds, it leaves the file as it was.
stage=copying
undo() {
    [ "$stage" != flipping ] || cp -p "$file.sound" "$file"
    [ "$stage" = finished ] || rm -f "$file.sound"
}
# A second signal must not interrupt the cleanup.
signals=(HUP INT QUIT PIPE TERM)
trap 'trap "" "${signals[@]}"; exit 130' "${signals[@]}"
trap 'trap "" "${signals[@]}"; undo' EXIT
cp -p "$file" "$file.sound"
stage=flipping
RANDOM=$seed
size=$(stat -c %s "$file")
for _ in $(seq "$bits"); do
    at=$(((RANDOM << 30 | RANDOM << 15 | RANDOM) % size))
    byte=$(od -An -tu1 -j "$at" -N 1 "$file" | tr -d ' ')
    flipped=$((byte ^ (1 << (RANDOM % 8))))
    # shellcheck disable=SC2059
    printf "\\x$(printf %02x "$flipped")" | dd of="$file" bs=1 seek="$at" conv=notrunc 2>/dev/null
    echo "byte $at of $size: $byte is now $flipped"
done
! cmp -s "$file" "$file.sound" || fail "no effect: the flips cancelled each other out"
stage=finished
