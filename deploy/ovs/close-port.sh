# Removes a dedicated supervisor's port and network namespace. Run it the same way as open-port.sh.
# It also cleans up after a partial run of that script.

ovs-vsctl --timeout=10 {database} -- --if-exists del-port {bridge} {supervisor_port}
# Delete the link explicitly: namespace teardown is asynchronous, and the name may be reused.
! ip link show {supervisor_port} >/dev/null 2>&1 || ip link delete {supervisor_port}
[ ! -e /run/netns/{supervisor_port} ] || ip netns delete {supervisor_port}
