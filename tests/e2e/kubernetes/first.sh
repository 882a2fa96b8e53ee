#!/usr/bin/env bash
# PID 1 of the Kubernetes test node, started by node.sh. Sets up mounts and networking, then starts
# the servers.
set -euo pipefail
script_dir=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
export PATH=$KUBERNETES:$PACKAGES/usr/bin:$PACKAGES/usr/sbin:$PACKAGES/bin:$PATH
address=10.88.0.1
node=node-1
# /proc still belongs to the parent PID namespace, so this reads the outer PID.
read -r outer_pid _ </proc/self/stat
echo "$outer_pid" >"$STATE/first"

mount --make-rshared /
mount -t proc proc /proc
mount -t tmpfs -o mode=0755 tmpfs /run
mount --bind "$STATE/log" /var/log
# The overlay allows new directories in /var/lib. containerd creates overlays, which cannot use
# another overlay as their upper layer, so these two directories are bind mounts.
mount -t overlay -o "lowerdir=/var/lib,upperdir=$STATE/over,workdir=$STATE/work" overlay /var/lib
for dir in kubelet containerd; do
  mkdir -p "/var/lib/$dir"
  mount --bind "$STATE/$dir" "/var/lib/$dir"
done
# Fake the host-wide sysctls that the kubelet would otherwise change. A new boot ID simulates a
# reboot.
mkdir /run/sysctl
while read -r key value; do
  echo "$value" >"/run/sysctl/${key##*/}"
  mount --bind "/run/sysctl/${key##*/}" "/proc/sys/$key"
done <<END
vm/overcommit_memory 1
vm/panic_on_oom 0
kernel/panic 10
kernel/panic_on_oops 1
kernel/keys/root_maxkeys 1000000
kernel/keys/root_maxbytes 25000000
kernel/random/boot_id $(</proc/sys/kernel/random/uuid)
END
echo "$node" >/proc/sys/kernel/hostname
ip link set lo up
ip address add $address/32 dev lo

mkdir -p /run/cni/{bin,net.d} /run/kubernetes
ln -s "$PACKAGES"/usr/lib/cni/* "$PLUGINS"/*-cni /run/cni/bin/
echo "$NETWORK" >/run/cni/net.d/network.conflist
cat >/run/containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/busybox:1"
  restrict_oom_score_adj = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/run/cni/bin"
    conf_dir = "/run/cni/net.d"
END
cat >/run/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
cgroupDriver: cgroupfs
cgroupRoot: /$CGROUP
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
enforceNodeAllocatable: [pods]
evictionHard: { memory.available: 50Mi, nodefs.available: 1%, nodefs.inodesFree: 1%, imagefs.available: 1% }
failCgroupV1: false
failSwapOn: false
makeIPTablesUtilChains: false
protectKernelDefaults: true
resolvConf: ""
volumePluginDir: /run/flexvolume
END
# The API server is isolated in this namespace, so user names double as tokens.
cat >/run/kubernetes/tokens.csv <<END
admin,admin,1,"system:masters"
kubelet,system:node:$node,2,"system:nodes"
END
for user in admin kubelet; do
  cat >/run/kubernetes/$user.kubeconfig <<END
apiVersion: v1
kind: Config
clusters: [{ name: lab, cluster: { server: "https://$address:6443", certificate-authority: /run/kubernetes/apiserver.crt } }]
users: [{ name: $user, user: { token: $user } }]
contexts: [{ name: lab, context: { cluster: lab, user: $user } }]
current-context: lab
END
done
openssl ecparam -name prime256v1 -genkey -noout -out /run/kubernetes/accounts.key

# Runs a server with its own log file, and restarts it whenever it exits.
serve() {
  local name=$1
  shift
  while :; do
    "$@" >>"$STATE/log/$name" 2>&1 &
    echo $! >"/run/$name.pid"
    wait $! || :
    sleep 0.2
  done &
}
api() { "$script_dir/api.sh" "$@" 2>/dev/null; }
wait_until() { until "$@"; do sleep 0.1; done; }

serve etcd etcd --data-dir "$STATE/etcd"
serve containerd containerd --config /run/containerd.toml
serve apiserver kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=/run/kubernetes --advertise-address=$address \
  --kubelet-preferred-address-types=InternalIP --service-cluster-ip-range=10.96.0.0/24 --allow-privileged \
  --authorization-mode=Node,RBAC --token-auth-file=/run/kubernetes/tokens.csv --enable-admission-plugins=NodeRestriction \
  --service-account-issuer=https://$address:6443 --service-account-key-file=/run/kubernetes/accounts.key \
  --service-account-signing-key-file=/run/kubernetes/accounts.key

# Builds the only image, a static busybox that also serves as the sandbox image.
import_image() {
  local image=/run/image program
  mkdir -p $image/root/{bin,tmp}
  cp "$(command -v busybox)" $image/root/bin/
  for program in sh sleep cat ls ip nc stat; do ln -s busybox $image/root/bin/$program; done
  tar --directory $image/root --owner=0 --group=0 --create --file $image/layer.tar .
  cat >$image/config.json <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux", "config": {"Cmd": ["/bin/sleep", "2147483647"], "Env": ["PATH=/bin"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <$image/layer.tar | cut --delimiter=' ' --fields=1)"]}}
END
  echo '[{"Config": "config.json", "RepoTags": ["localhost/busybox:1"], "Layers": ["layer.tar"]}]' >$image/manifest.json
  tar --directory $image --create manifest.json config.json layer.tar | ctr --namespace k8s.io images import -
  rm -r $image
}
wait_until ctr version >/dev/null 2>&1
if [[ -z $(ctr --namespace k8s.io images list --quiet) ]]; then import_image; fi

# There is no controller manager, so create the default service account that pods need.
is_ready() { [[ $(api GET /readyz) == ok ]]; }
has_account() {
  api POST /api/v1/namespaces/default/serviceaccounts '{metadata: {name: default}, automountServiceAccountToken: false}' |
    grep --quiet --extended-regexp '"kind": "ServiceAccount"|"reason": "AlreadyExists"'
}
wait_until is_ready
wait_until has_account
serve kubelet kubelet --config=/run/kubelet.yaml --kubeconfig=/run/kubernetes/kubelet.kubeconfig --hostname-override="$node" \
  --node-ip=$address --oom-score-adj=0

# After a reboot, the API reports the old status until the boot ID is updated.
is_node_ready() {
  local response
  response=$(api GET "/api/v1/nodes/$node")
  grep --quiet "\"bootID\": \"$(</proc/sys/kernel/random/boot_id)\"" <<<"$response" &&
    grep --after-context=1 '"type": "Ready"' <<<"$response" | grep --quiet '"status": "True"'
}
wait_until is_node_ready
touch "$STATE/ready"
# Reap orphaned processes.
while :; do
  wait
  sleep 1
done
