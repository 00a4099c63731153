#!/usr/bin/env bash
# Pauses processes with SIGSTOP, and resumes them after some seconds or when this script is interrupted.
#
#   pause.sh --pids P[,Q...] [--seconds 2]
#
# Example: pause the leader for 5 seconds, so that the other members elect a new one
#   pause.sh --pids 4002 --seconds 5
set -euo pipefail
usage() { sed -n '2,/^set /{/^set /d;s/^# \{0,1\}//;p}' "$0"; }
fail() { echo "pause.sh: $*" >&2; exit 1; }

pids="" seconds=2
while [ $# -gt 0 ]; do
    case $1 in
        --help) usage; exit 0 ;;
        --pids) pids=$2; shift 2 ;;
        --seconds) seconds=$2; shift 2 ;;
        *) fail "unknown: $1 (try --help)" ;;
    esac
done
[ -n "$pids" ] || { usage >&2; exit 1; }
[[ $seconds =~ ^[0-9]{1,4}(\.[0-9]+)?$ && $seconds =~ [1-9] ]] && [ "${seconds%.*}" -le 3600 ] ||
    fail "--seconds must be above 0 and at most 3600"
IFS=, read -r -a pid <<<"$pids"

# Fails unless $1 is the ID of one process that is neither this script nor one of its callers.
check_target() {
    local target caller=$$
    status_of() { awk -v field="$2:" '$1 == field { print $2 }' "/proc/$1/status" 2>/dev/null; }
    # `kill` takes 0 and negative numbers for whole groups of processes.
    [[ $1 =~ ^[1-9][0-9]*$ ]] || fail "'$1' is no process ID"
    target=$(status_of "$1" Tgid) || fail "process $1 does not exist"
    while [ "${caller:-0}" != 0 ]; do
        [ "$caller" != "$target" ] || fail "process $1 is this script or one of its callers"
        caller=$(status_of "$caller" PPid) || break
    done
}
for p in "${pid[@]}"; do
    check_target "$p"
    [ "$(status_of "$p" State)" != T ] || fail "no effect: process $p is already stopped"
done

resume() { for p in "${pid[@]}"; do kill -CONT "$p" 2>/dev/null || true; done; }
# A second signal must not interrupt the cleanup.
signals=(HUP INT QUIT PIPE TERM)
trap 'trap "" "${signals[@]}"; exit 130' "${signals[@]}"
trap 'trap "" "${signals[@]}"; resume; jobs -p | xargs -r kill 2>/dev/null || true' EXIT
for p in "${pid[@]}"; do
    kill -STOP "$p" || fail "process $p cannot be stopped"
done
for p in "${pid[@]}"; do
    for _ in $(seq 100); do
        state=$(status_of "$p" State) || fail "process $p has exited"
        [ "$state" = T ] && break
        sleep 0.01
    done
    [ "$state" = T ] || fail "no effect: process $p is in state $state"
done
echo "stopped: $pids"
sleep "$seconds" &
wait $!
resume
echo "resumed: $pids"
