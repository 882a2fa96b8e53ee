# Two supervisors behind Open vSwitch, with SPIRE, a bundle server that requires a token, and a
# scraper. The addresses are those of demo/ovs.json, and this host plays the VPC.
#
#   host: vpc0 ---- patch-vpc | br-wl | sup ---- up0: the supervisors
source "$(dirname "$0")/common.sh"

MANAGEMENT_IP=10.64.99.2
BUNDLE_SERVER=10.64.99.70
SCRAPER=10.64.99.90
TIMED_OUT=28

# The switch has a namespace of its own, because this host's kernel would answer on its ports.
start_switch() {
    mkdir /run/openvswitch
    touch /run/switch
    unshare --net=/run/switch true

    ovsdb-tool create switch.db
    ovsdb-server --remote=punix:/run/openvswitch/db.sock switch.db &> ovsdb.log &
    eventually ovs-vsctl --no-wait init
    in_switch ovs-vswitchd --disable-system &> vswitchd.log &

    in_switch ip link add patch-vpc up type veth peer name vpc0 address 02:00:00:00:00:01 netns $$
    in_switch ip link add sup up type veth peer name up0 address 02:00:00:00:00:02 netns nova
    ovs-vsctl add-br br-wl -- set bridge br-wl datapath_type=netdev fail_mode=secure \
        -- add-port br-wl patch-vpc -- add-port br-wl sup

    # The userspace datapath computes no checksums.
    ethtool -K vpc0 tx off > /dev/null
    ip netns exec nova ethtool -K up0 tx off > /dev/null

    ip link set vpc0 up
    for address in 10.64.99.1 $BUNDLE_SERVER $SCRAPER; do
        ip address add "$address/24" dev vpc0
    done
    ip neighbour add $MANAGEMENT_IP lladdr 02:00:00:00:00:99 dev vpc0
    ip route add 10.64.3.0/26 via $MANAGEMENT_IP

    ip -n nova link set up0 up
    ip -n nova address add $MANAGEMENT_IP/32 dev up0
    ip -n nova route add default via 10.64.99.1 dev up0 onlink
}

in_switch() {
    nsenter --net=/run/switch "$@"
}

start_bundle_server() {
    server_certificate bundles IP:$BUNDLE_SERVER
    cat > nginx.conf << END
daemon off;
master_process off;
pid $PWD/nginx.pid;
events {}
http {
    access_log $PWD/bundles.log;
    server {
        listen $BUNDLE_SERVER:8443 ssl;
        listen $BUNDLE_SERVER:8444;
        ssl_certificate $PWD/bundles.crt;
        ssl_certificate_key $PWD/bundles.key;
        root /etc/nova;
        if (\$http_authorization != "Bearer current-token") { return 401; }
    }
}
END
    nginx -e stderr -c "$PWD/nginx.conf" &> nginx.log &
}

write_token() {
    echo "$1" | install -o nova -m 0400 /dev/stdin /etc/nova/token.new
    mv /etc/nova/token{.new,}
}

start_supervisors() {
    local policy="url = 'https://$BUNDLE_SERVER:8443/bundle.tar.gz'\nca = 'partner-ca.pem'\ntoken_file = 'token'"
    cp partner-ca.pem /etc/nova
    sed -i "s|^bundle = .*|$policy|" /etc/nova/supervisor-?.toml

    # Only the switch restricts the clients.
    configure '[metrics]' "listen = '$MANAGEMENT_IP:9464'" "allow_from = ['10.64.0.0/16']"

    write_token expired-token
    systemctl start nova-supervisor@a nova-supervisor@b
    eventually grep "^$MANAGEMENT_IP .* 401 " bundles.log
    exits_with 1 nova-supervisor ready

    write_token current-token
    eventually on_both '^ready' ready
}

check_management_paths() {
    for port in 9464 9465; do
        prints '^nova_ready' curl -sS --interface $SCRAPER http://$MANAGEMENT_IP:$port/metrics
    done
    exits_with $TIMED_OUT curl -s --connect-timeout 2 --interface 10.64.99.1 http://$MANAGEMENT_IP:9464/metrics
    exits_with $TIMED_OUT ip netns exec nova curl -s --connect-timeout 2 http://$BUNDLE_SERVER:8444/

    for url in http://$MANAGEMENT_IP:9464/metrics http://$BUNDLE_SERVER:8443/bundle.tar.gz; do
        prints 403 from_web -o /dev/null -w '%{http_code}' "$url"
    done
}

check_failover() {
    for instance in a b; do
        eventually relay_is_connected 15001
        eventually relay_is_connected 15002

        kill -KILL "$(< /run/nova-supervisor@$instance.pid)"
        wait "$(< /run/nova-supervisor@$instance.pid)" || true

        prints 'order 42' from_partner /v1/orders/42
        prints 'order 42' from_web http://orders/v1/orders/42

        systemctl start nova-supervisor@$instance
        eventually both_serve
    done
}

relay_is_connected() {
    grep "port=$1" /run/novalet/pod-web-1.log | tail -n 1 | grep 'connected to supervisor'
}

# The switch drops new connections.
check_drain_drops() {
    prints 'n_packets=[1-9].*nw_dst=10.64.3.21' ovs-ofctl dump-flows br-wl
    prints nova:pod_uid:orders-1 spire entry show
    check_drain $TIMED_OUT
}

check_no_flows_or_entries() {
    ovs-ofctl dump-flows br-wl > flows.log
    spire entry show > entries.log
    exits_with 1 grep -E '10\.64\.3\.|pod_uid' flows.log entries.log
}

systemctl start nova-network
mkdir pods

step sign_a_policy start_switch start_spire start_bundle_server
step use_spire_and_open_vswitch start_supervisors place_the_pods
step check_calls check_management_paths check_failover check_drain_drops
step drain_the_pods check_nothing_is_left check_no_flows_or_entries
