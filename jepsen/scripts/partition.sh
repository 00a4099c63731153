#!/usr/bin/env bash
# Drops the packets that a network namespace receives from some addresses. After some seconds, removes the rules and
# prints the number of dropped packets.
#
#   partition.sh --namespace NAME --from IP[,IP...] [--seconds 5] [--loss PERCENT] [--both]
#   partition.sh --this-host --from IP[,IP...] ...
#
#   by default      drops only incoming packets. To drop only a member's outgoing ones, name its peers' namespaces
#   --both          also drops outgoing packets to those addresses
#   --loss 30       drops only that percentage of the packets
#
# The rules apply to the named namespace (`ip netns`), or with --this-host to the script's own. All ports are affected,
# so do not list the address from which you are logged in.
#
# Example: member m0 is cut off from m1 and m2 for ten seconds
#   partition.sh --namespace m0 --from 10.99.0.2,10.99.0.3 --both --seconds 10
set -euo pipefail
usage() { sed -n '2,/^set /{/^set /d;s/^# \{0,1\}//;p}' "$0"; }
fail() { echo "partition.sh: $*" >&2; exit 1; }

namespace="" from="" seconds=5 loss="" both="" inside=()
while [ $# -gt 0 ]; do
    case $1 in
        --help) usage; exit 0 ;;
        --namespace) namespace=$2 inside=(ip netns exec "$2"); shift 2 ;;
        --this-host) namespace=${namespace:-this host}; shift ;;
        --from) from=$2; shift 2 ;;
        --seconds) seconds=$2; shift 2 ;;
        --loss) loss=$2; shift 2 ;;
        --both) both=yes; shift ;;
        *) fail "unknown: $1 (try --help)" ;;
    esac
done
[ -n "$namespace" ] && [ -n "$from" ] || { usage >&2; exit 1; }
[ "${seconds%.*}" -le 3600 ] || fail "--seconds must be at most 3600"
[ ${#inside[@]} = 0 ] || [ -e "/run/netns/$namespace" ] || fail "there is no network namespace $namespace"
command -v nft >/dev/null || fail "nft is not installed"

table=cut_$$
share=${loss:+numgen random mod 100 < $loss}
heal() { "${inside[@]}" nft delete table inet "$table" 2>/dev/null || true; }
trap heal EXIT
trap 'exit 130' INT TERM
rules="table inet $table {
    chain in { type filter hook input priority 0; ip saddr { $from } $share counter drop; }"
[ -z "$both" ] || rules+="
    chain out { type filter hook output priority 0; ip daddr { $from } $share counter drop; }"
"${inside[@]}" nft -f - <<<"$rules
}"
echo "$namespace drops ${loss:+$loss% of the }packets from $from${both:+, in both directions}"
sleep "$seconds" &
wait $!
dropped=$("${inside[@]}" nft list table inet "$table" |
    awk '/counter packets/ { for (i = 1; i < NF; i++) if ($i == "packets") n += $(i + 1) } END { print n + 0 }')
heal
echo "healed; $dropped packets were dropped"
[ "$dropped" -gt 0 ] || fail "no effect: nothing was dropped"
