# Creates a bridge port for a dedicated supervisor, and a network namespace of the same name. Run
# with `sh -eu` in the namespace that holds the bridge's ports.

# An existing namespace belongs to a supervisor that outlived the previous node agent.
if [ ! -e /run/netns/{supervisor_port} ]; then
    # Query the switch first, so that nothing is created while it is down.
    datapath=$(ovs-vsctl --timeout=10 {database} get bridge {bridge} datapath_type)
    # /run/netns is shared with other users.
    umask 022
    ip netns add {supervisor_port}
    # Use a veth pair. With the userspace datapath, an internal port in another namespace stops
    # working when ovs-vswitchd restarts.
    ip link add {supervisor_port} mtu {mtu} type veth peer name up0 address {supervisor_mac} mtu {mtu} netns {supervisor_port}
    ip link set {supervisor_port} up
    # The userspace datapath does not support checksum offload.
    [ "$datapath" != netdev ] || nsenter --net=/run/netns/{supervisor_port} /usr/sbin/ethtool -K up0 tx off >/dev/null
    nsenter --net=/run/netns/{supervisor_port} sh -eu <<'END'
ip link set lo up
ip link set up0 up
ip addr add {management_ip}/32 dev up0
ip route add {gateway_ip} dev up0
ip route add default via {gateway_ip}
# A new namespace may inherit IP forwarding from the host.
for setting in /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding; do
    [ ! -e "$setting" ] || echo 0 >"$setting"
done
# Allow the supervisor to send pings on behalf of apps.
echo '{supervisor_gid} {supervisor_gid}' >/proc/sys/net/ipv4/ping_group_range
END
fi
ovs-vsctl --timeout=10 {database} -- --may-exist add-port {bridge} {supervisor_port}
