# Follows the guide's part for two nodes, on the host whose number is the argument.
source "$(dirname "$0")/common.sh"

host=$1
peer=192.168.7.$((3 - host))
shared=$scenarios/..

# meet NAME: waits until the other host has come as far.
meet() {
    touch "$shared/$1-$host"
    until [ -e "$shared/$1-$((3 - host))" ]; do sleep 0.2; done
}

join_link() {
    eventually ip link set eth0 up
    ip address add "192.168.7.$host/24" dev eth0
}

# The test tools have the server only under another name, because its package would start a service.
link_redis_server() {
    ln -s "$(command -v redis-check-rdb)" /run/redis-server
    sed -i 's|"redis-server"|"/run/redis-server"|' demo/redis.json
}

copy_files() {
    if [ "$host" = 1 ]; then tar -cf "$shared/files.tar" pods svids keys.json node-2.tar.gz; fi
    meet copied
    if [ "$host" = 2 ]; then tar -xf "$shared/files.tar"; fi
}

check_supervisors() {
    on_both '10\.64\.1\.3.*10\.64\.2\.6' replicas --json
    on_both '^nova_warning.code="addresses_missing". 0$' metrics
}

check_members() {
    eventually knows_all_members
    exits_with 1 prints 192.0.0.8 redis cluster nodes
}

knows_all_members() {
    [ "$(redis cluster nodes | grep -cE '10\.64\.1\.[123]:.*master|10\.64\.2\.[456]:.*slave')" = 6 ]
}

check_calls_used_mtls() {
    grep -h '"direction":"ingress"' /var/log/nova/{a,b}/audit.jsonl > ingress.log
    grep -q '10\.64\.1\.[123].*"rule":"redis-bus"\|"rule":"redis-bus".*10\.64\.1\.[123]' ingress.log
    grep '"rule":"redis-' ingress.log | exits_with 1 grep -v spiffe://example.org/t/shop/w/redis
}

step join_link link_redis_server
if [ "$host" = 1 ]; then step describe_the_cluster; fi

n=$host
step copy_files start_each_node check_supervisors
meet started

if [ "$host" = 1 ]; then step form_the_cluster check_members lose_a_master; fi
meet failed-over

if [ "$host" = 2 ]; then step check_calls_used_mtls; fi
meet checked
