//! Installs, upgrades, tests and uninstalls the Helm release.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nova_e2e::kubernetes::{Cluster, IMAGE, NAMESPACE, NODES, scaled, scripts_dir, wait_until, wait_until_within};
use nova_e2e::lab::artifacts::Artifacts;

use super::sandboxes::HOST_SERVICE_VALUES;
use super::{query, wait_rollout};

/// The applications' images, with the programs and directories that they take from this machine.
const TEST_IMAGES: [(&str, &str); 8] = [
    ("curl", "curl"),
    ("nginx", "nginx"),
    ("python", "/usr/bin/python3 /usr/lib/python3.[0-9]*"),
    ("redis", "redis-check-rdb=redis-server redis-cli"),
    ("clients", "$CLIENTS"),
    ("etcd", "etcd"),
    ("prometheus", "$PROMETHEUS"),
    // Traefik needs the dynamic loader, which `ldd` lists only for a program with libraries.
    ("traefik", "traefik curl"),
];
/// Helm's default.
const HELM_TIMEOUT: Duration = Duration::from_mins(5);
/// The pods that Helm waits for, one after another.
const TEST_PODS: u32 = 3;
const IMAGES: [&str; 3] = ["nova-node", "nova-controller", "nova-uds-csi"];

/// Prints everything on a node that an installation could change. Images and pod logs are the kubelet's to remove,
/// and the bridge `cni0` belongs to the cluster's own network.
const NODE_STATE: &str = r"
    find /etc/containerd /etc/cni /opt/cni -type f -exec sha256sum {} + -o -print | sort
    find /etc /opt /run /usr/local /var/lib -maxdepth 3 -iname '*nova*' -print | sort
    find /sys/fs/cgroup -type d | grep -v -e /kubepods$ -e /besteffort$ -e /burstable$ | sort
    ps -eo comm= | { grep -e ^nova -e ^containerd$ || :; } | sort
    ls /run/netns 2>/dev/null || :
    lsns --type=net --noheadings --output=ns | sort
    { ip -brief link; ip rule; ip route; } | grep -v cni0
    cut -d ' ' -f 2 /proc/self/mounts | sort";

/// Prints the API objects whose namespace, name, labels or signer mention nova.
const API_OBJECTS: &str = r#"
    kubectl get --all-namespaces --no-headers 2>/dev/null \
        "$(kubectl api-resources --verbs=list --output=name | grep -v ^events | paste -sd,)" \
        --output=custom-columns=:.kind,:.metadata.namespace,:.metadata.name,:.metadata.labels,:.spec.signerName |
        grep -i nova | tr -s ' ' | cut -d ' ' -f 1-3 | sort"#;

/// The namespace, which Helm never deletes, and the objects that Kubernetes adds to it.
const REMAINING_OBJECTS: [&str; 3] =
    ["ConfigMap nova-system kube-root-ca.crt", "Namespace <none> nova-system", "ServiceAccount nova-system default"];

pub(super) fn install(cluster: &Cluster) -> anyhow::Result<()> {
    let tools = Artifacts::from_env()?.kubernetes;
    let archives = tools.and_then(|tools| tools.images).context("no images; run `cargo xtask test --all`")?;
    for image in IMAGES {
        import(cluster, image, &format!("cat '{}/{image}.tar'", archives.display()))?;
    }

    let clients = clients_binary()?;
    let prometheus = find_program("prometheus")?;
    for (image, contents) in TEST_IMAGES {
        let contents =
            contents.replace("$CLIENTS", &format!("'{clients}'")).replace("$PROMETHEUS", &format!("'{prometheus}'"));
        // The control plane builds it once, because a node may be emulated.
        let archive = cluster.dir()?.join(format!("{image}.tar"));
        cluster.on("control", &format!("'{}/image.sh' {image} {contents} >{archive:?}", scripts_dir().display()))?;
        import(cluster, image, &format!("cat {archive:?}"))?;
        cluster.on("control", &format!("rm {archive:?}"))?;
    }

    for node in NODES {
        cluster.on(node, &format!("({NODE_STATE}) >/run/before-install"))?;
    }

    cluster.install_chart(&format!("--set image.tag=test --set runc.enabled=true {HOST_SERVICE_VALUES}"))?;
    wait_ready(cluster)?;

    if cluster.has_kata() {
        cluster.kubectl_wait(r"wait node/node-1 --for=jsonpath={.metadata.labels.nova\.io/kata}=true")?;
    }

    // A node without Kata must not listen on AF_VSOCK.
    for node in NODES.into_iter().filter(|node| cluster.class_on(node) != "nova") {
        cluster.on(node, "! grep -r 'vsock = true' /run/nova/config")?;
    }
    Ok(())
}

/// Returns the path of the Go test clients.
pub(super) fn clients_binary() -> anyhow::Result<String> {
    find_program("nova-clients")
}

fn find_program(name: &str) -> anyhow::Result<String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let program = std::env::split_paths(&path).map(|dir| dir.join(name)).find(|file| file.is_file());
    Ok(program.with_context(|| format!("{name} is not on PATH"))?.display().to_string())
}

/// Imports the archive that `script` prints on both nodes.
fn import(cluster: &Cluster, image: &str, script: &str) -> anyhow::Result<()> {
    let script = format!("{script} | ctr --namespace k8s.io images import --digests --base-name localhost/{image} -");
    NODES.iter().try_for_each(|node| cluster.on(node, &script).map(drop))
}

/// Waits until all pods of the release are current and both nodes accept nova pods.
pub(super) fn wait_ready(cluster: &Cluster) -> anyhow::Result<()> {
    wait_rollout(cluster, NAMESPACE, "deployment/nova-controller")?;
    wait_rollout(cluster, NAMESPACE, "daemonset/nova-node")?;
    wait_rollout(cluster, NAMESPACE, "daemonset/nova-uds-csi")?;

    wait_until("the old pods, which may still lead, are gone", || {
        ensure!(query(cluster, &format!("pods -n {NAMESPACE}"), "..deletionTimestamp")?.is_empty());
        Ok(())
    })?;

    wait_until("both nodes are labelled as ready", || {
        let nodes = query(cluster, "nodes --selector=nova.io/ready=true", ".items[*].metadata.name")?;
        ensure!(nodes == NODES, "only {nodes:?}");
        Ok(())
    })
}

/// Upgrades to images with another tag, in which every node program has one more byte.
pub(super) fn upgrade(cluster: &Cluster) -> anyhow::Result<()> {
    let image = query(cluster, &format!("daemonset nova-node -n {NAMESPACE}"), "..containers[0].image")?.concat();
    let (_, tag) = image.rsplit_once(':').context("the image has no tag")?;
    let script = format!(
        r"export CONTAINERD_NAMESPACE=k8s.io
          cp -rL /var/lib/nova/current /run/next
          for program in /run/next/nova-*; do echo >>$program; done
          '{}/image.sh' next /run/next/nova-* | ctr images import -
          rm -r /run/next
          ctr images tag --force localhost/next:1 localhost/nova-node:{tag}-next
          for name in nova-controller nova-uds-csi; do ctr images tag --force localhost/$name:{tag}{{,-next}}; done",
        scripts_dir().display()
    );

    NODES.iter().try_for_each(|node| cluster.on(node, &script).map(drop))?;
    cluster.install_chart(&format!("--reuse-values --set image.tag={tag}-next"))?;
    wait_ready(cluster)
}

pub(super) fn run_helm_test(cluster: &Cluster) -> anyhow::Result<()> {
    let other = if cluster.has_kata() { "nova-runc" } else { "nova" };
    let options =
        format!("--filter '!name={other},!name={other}-memory' --timeout {}s", scaled(HELM_TIMEOUT).as_secs());
    let command = format!("helm test nova --namespace {NAMESPACE} {options}; echo helm has exited with $?");

    // In the background, so that the wait can notice a failed pod.
    cluster.on("control", "rm -f /var/log/helm-test")?;
    cluster.start_program("helm-test", ["sh", "-c", &command])?;
    let output = wait_until_within("helm test has ended", HELM_TIMEOUT * TEST_PODS, || {
        let output = cluster.log("helm-test");
        ensure!(output.contains("helm has exited"), "{output}");
        Ok(output)
    });

    if !output.as_ref().is_ok_and(|output| output.ends_with("exited with 0\n")) {
        let cleanup =
            "pkill --exact helm; kubectl events -n nova-test --types=Warning; kubectl delete namespace nova-test";
        let events = cluster.on("control", &format!("set +e; {cleanup}"))?;
        bail!("{}\n{events}", output?);
    }

    let output = output?;
    ensure!(output.contains("Succeeded"), "the chart ran no test: {output}");
    ensure!(output.contains("the pod has survived"), "Helm does not show the logs, which hold the warnings: {output}");
    Ok(())
}

pub(super) fn uninstall(cluster: &Cluster) -> anyhow::Result<()> {
    for node in NODES {
        let changes = cluster.on(node, &format!("{} || :", compare_node_state()))?;
        for expected in ["/etc/containerd/config.toml", "/var/lib/nova", "/run/netns/nova", "> nova-supervisor"] {
            ensure!(changes.contains(expected), "the comparison misses {expected} on {node}: {changes}");
        }
    }

    cluster.helm(&format!("uninstall nova --namespace {NAMESPACE}"))?;
    expect_clean_cluster(cluster)
}

/// Waits until the API server and the nodes are as they were before the installation.
pub(super) fn expect_clean_cluster(cluster: &Cluster) -> anyhow::Result<()> {
    wait_until("the release's objects are gone", || {
        let objects = cluster.on("control", API_OBJECTS)?;
        ensure!(objects.lines().eq(REMAINING_OBJECTS), "{objects}");
        Ok(())
    })?;

    for node in NODES {
        wait_until(&format!("{node} is as it was before the installation"), || {
            cluster.on(node, &compare_node_state())
        })?;
    }

    // containerd must have loaded the restored configuration: it runs ordinary pods, and has no nova handler.
    wait_until("no node has a nova handler", || {
        let handlers = query(cluster, "nodes", "..runtimeHandlers[*].name")?;
        ensure!(handlers == ["runc", "runc"], "{handlers:?}");
        Ok(())
    })?;

    cluster.kubectl(&format!("run ordinary --image={IMAGE} --restart=Never --command -- true"))?;
    cluster.kubectl("wait pod/ordinary --for=jsonpath={.status.phase}=Succeeded --timeout=2m")?;
    cluster.kubectl("delete pod ordinary").map(drop)
}

fn compare_node_state() -> String {
    format!("({NODE_STATE}) >/run/now; diff /run/before-install /run/now")
}
