# Runs a scenario on two private hosts, which are 192.168.7.1 and 192.168.7.2 on one link. Each gets its number as
# its argument. Run this as the first process of a PID namespace, so that both end with it.
#
# usage: two-hosts.sh SCENARIO HOST_COMMAND...
set -euo pipefail

"${@:2}" bash "$1" 1 &
first=$!
"${@:2}" bash "$1" 2 &
second=$!

for pid in $first $second; do
    while [ /proc/$pid/ns/net -ef /proc/self/ns/net ]; do sleep 0.1; done
done
ip link add eth0 netns $first type veth peer name eth0 netns $second

wait -n
wait -n
