#!/usr/bin/env bash
# Shifts the wall clock of a process with libfaketime. Start the process with the variables that --env prints.
# The machine's clock and the process's monotonic clock do not change.
#
#   clock.sh --file FILE --env                         prints the variables; creates FILE
#   clock.sh --file FILE --offset SECONDS [--seconds N]  shifts the clock; with --seconds, resets it after that time
#
# This works for programs that get the time from libc, such as Dipper. Go programs, such as etcd, bypass libc.
# A shift fails unless such a program runs with the variables, so run the script as that program's user or as root.
#
# Example: a member whose clock is an hour ahead for ten seconds
#   env $(clock.sh --file /tmp/m0.clock --env) dipper --name m0 ... &
#   clock.sh --file /tmp/m0.clock --offset +3600 --seconds 10
set -euo pipefail
usage() { sed -n '2,/^set /{/^set /d;s/^# \{0,1\}//;p}' "$0"; }
fail() { echo "clock.sh: $*" >&2; exit 1; }

file="" offset="" seconds="" env=""
while [ $# -gt 0 ]; do
    case $1 in
        --help) usage; exit 0 ;;
        --file) file=$2; shift 2 ;;
        --offset) offset=$2; shift 2 ;;
        --seconds) seconds=$2; shift 2 ;;
        --env) env=yes; shift ;;
        *) fail "unknown: $1 (try --help)" ;;
    esac
done
[ -n "$file" ] || { usage >&2; exit 1; }
file=$(realpath -m "$file")
[ ! -s "$file" ] || [[ $(head -c 40 "$file" | tr '\0' ' ') =~ ^[+-][0-9]+$ ]] || fail "$file holds no offset, and would be overwritten"
[ ! -e "$file" ] || [ -f "$file" ] || fail "$file is no regular file"
library=$(compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1' || compgen -G /usr/lib64/faketime/libfaketimeMT.so.1) || true
library=${library%%$'\n'*}
[ -n "$library" ] || fail "libfaketime is not installed"
variables="LD_PRELOAD=$library FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_NO_CACHE=1 FAKETIME_TIMESTAMP_FILE=$file"
put() { echo "$1" >"$file.new" && mv "$file.new" "$file"; } # Atomic, because the process reads the file constantly.

if [ -n "$env" ]; then
    put +0
    echo "$variables"
    exit 0
fi
[[ $offset =~ ^[+-](0|[1-9][0-9]*)$ ]] || fail "--offset must be +SECONDS or -SECONDS"
[ -f "$file" ] || fail "no process was started with $file (see --env)"
if [ "${offset:1}" = 0 ]; then
    [ -z "$seconds" ] || fail "no effect: the offset is 0"
    put +0
    echo "back to normal"
    exit 0
fi
[ -z "$seconds" ] || [[ $seconds =~ ^[0-9]+(\.[0-9]+)?$ && $seconds =~ [1-9] ]] || fail "--seconds must be above 0"
[ "${FAKETIME_TIMESTAMP_FILE:-}" != "$file" ] || fail "this would shift the caller's clock. Set the variables only for the member"

# Returns whether a process reads its time from the file.
has_user() {
    local process
    while read -r process; do
        process=${process%/environ}
        if grep -qs libfaketime "$process/maps" && ! grep -qsaF 'Go buildinf:' "$process/exe"; then return 0; fi
    done < <(grep -lszxF "FAKETIME_TIMESTAMP_FILE=$file" /proc/[0-9]*/environ)
    return 1
}
has_user || fail "no effect: no running process takes its time from $file (see --help)"

keep=""
back() { [ -n "$keep" ] || put +0; }
# A second signal must not interrupt the cleanup.
signals=(HUP INT QUIT PIPE TERM)
trap 'trap "" "${signals[@]}"; exit 130' "${signals[@]}"
trap 'trap "" "${signals[@]}"; back; jobs -p | xargs -r kill 2>/dev/null || true' EXIT
put "$offset"
# shellcheck disable=SC2086
seen=$(($(env $variables date +%s) - $(date +%s)))
[ $((seen - offset)) -ge -2 ] && [ $((seen - offset)) -le 2 ] || fail "no effect: a clock is $seen s off"
echo "clocks that use $file are shifted by $seen s"
if [ -z "$seconds" ]; then
    keep=yes
    exit 0
fi
sleep "$seconds" &
wait $!
back
echo "back to normal"
