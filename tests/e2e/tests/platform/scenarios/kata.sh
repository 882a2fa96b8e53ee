# Follows docs/node/kata.md on the node of the kata group, which provides the node's programs and an image.
source "$(dirname "$0")/common.sh"

PATH=$PATH:$(realpath "$scenarios/../node-programs")
image=localhost/app:1

# The guide is written for the package, and this is the tarball.
eval "$(declare -f set_up_the_node | sed 's|/usr/|/usr/local/|g')"

# The node's own containerd has the usual directories.
prepare_containerd() {
    local dir host_local
    host_local=$(realpath /opt/cni/bin/host-local)
    for dir in /etc/cni /etc/containerd /opt/cni /var/lib/containerd; do
        mount --mkdir -t tmpfs none $dir
    done

    install -D "$host_local" /opt/cni/bin/host-local
    ln -s "$(dirname "$host_local")/loopback" /opt/cni/bin/
    printf '%s\n' 'version = 2' '[plugins."io.containerd.grpc.v1.cri"]' "sandbox_image = \"$image\"" \
        'restrict_oom_score_adj = true' > /etc/containerd/config.toml
}

start_containerd() {
    containerd &> containerd.log &
    eventually ctr version
    ctr --namespace k8s.io images import "$scenarios/../app.tar"
}

check_pods() {
    eventually grep -q 'order 42$' /run/novalet/pod-web-1.log
    prints 'order 42' from_partner /v1/orders/42
    if from_outside /v1/orders/42; then false; fi

    # Each QEMU is jailed, under a user of its own.
    local pids pid
    pids=$(pgrep --full '^[^ ]*qemu-system.* -sandbox on,')
    [ "$(ps -o uid= -p "$(echo $pids)" | sort -u | grep --count '^ *210[2-6]')" = 2 ]
    for pid in $pids; do [ -e "/proc/$pid/root/dev/kvm" -a ! -e "/proc/$pid/root/etc/passwd" ]; done

    on_both 'vsock' endpoints
}

check_vms_are_gone() {
    [ -z "$(ctr --namespace k8s.io containers list --quiet)" ]
    exits_with 1 pgrep --full '^[^ ]*qemu-system'
}

step prepare_containerd set_up_the_node start_containerd
step run_the_example_agent sign_a_policy start_the_supervisors place_kata_pods check_pods
step drain_the_pods check_vms_are_gone check_nothing_is_left
