# The control plane of the test cluster. Sourced by machine.sh.

start_control_plane() {
  ip link add lan up type bridge
  ip address add 10.88.0.1/24 dev lan
  mkdir -p "$STATE/pki"
  [[ -e $STATE/pki/accounts.key ]] || openssl ecparam -name prime256v1 -genkey -noout -out "$STATE/pki/accounts.key"
  cat >/run/kubernetes/tokens.csv <<END
admin,admin,1,"system:masters"
node-1,system:node:node-1,2,"system:nodes"
node-2,system:node:node-2,3,"system:nodes"
END
  serve etcd etcd --data-dir "$disk/etcd"
  # With aggregator routing, the API server calls a webhook's endpoints and needs no kube-proxy.
  serve kube-apiserver kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir="$STATE/pki" \
    --advertise-address=10.88.0.1 --kubelet-preferred-address-types=InternalIP --enable-aggregator-routing \
    --service-cluster-ip-range=10.96.0.0/16 --allow-privileged --authorization-mode=Node,RBAC \
    --token-auth-file=/run/kubernetes/tokens.csv --enable-admission-plugins=NodeRestriction \
    --service-account-issuer="$api_server" --service-account-key-file="$STATE/pki/accounts.key" \
    --service-account-signing-key-file="$STATE/pki/accounts.key"
  wait_until is_api_ready
  # There may be no controller manager, so create the default service account that pods need.
  wait_until has_account
}

is_api_ready() { [[ $("$script_dir/api.sh" GET /readyz) == ok ]]; }

has_account() {
  "$script_dir/api.sh" POST /api/v1/namespaces/default/serviceaccounts \
    '{metadata: {name: default}, automountServiceAccountToken: false}' |
    grep --extended-regexp '"kind": "ServiceAccount"|"reason": "AlreadyExists"'
}

# Connects the nodes, and starts the controllers, the scheduler and CoreDNS.
start_addons() {
  local number common=(--kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0)
  for number in 1 2; do
    wait_until ip link set "node-$number" up master lan
    ip route add "10.244.$number.0/24" via "10.88.0.1$number"
  done
  # The grace period keeps nodes Ready on a busy machine.
  serve kube-controller-manager kube-controller-manager "${common[@]}" --root-ca-file="$STATE/pki/apiserver.crt" \
    --flex-volume-plugin-dir=/run/flexvolume --node-monitor-grace-period=5m
  serve kube-scheduler kube-scheduler "${common[@]}"
  kubectl apply --filename "$script_dir/coredns.yaml"
  wait_until kubectl --namespace kube-system rollout status deployment/coredns
}
