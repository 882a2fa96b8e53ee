//! Syscall profiles of the pods in `syscalls.yaml`, in a namespace that requires them.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, NAMESPACE, wait_until};
use serde_json::json;

use super::{query, with_class};

const CONFINED: &str = "confined";
/// The syscalls that busybox needs in these pods, other than `mkdir`.
const SYSCALLS: &str = "accept access arch_prctl bind brk chdir clock_nanosleep clone close dup2 execve exit_group \
    fchmod fcntl fstat getcwd getegid geteuid getgid getpid getppid getrandom getuid ioctl listen lseek mmap mprotect \
    munmap newfstatat openat prctl pread64 prlimit64 read readlink rseq rt_sigaction rt_sigprocmask rt_sigreturn \
    sendfile set_robust_list set_tid_address setgid setsockopt setuid socket symlink symlinkat umask uname wait4 write";

pub(super) fn enforce_profiles(cluster: &Cluster) -> anyhow::Result<()> {
    let metadata = json!({"name": CONFINED, "labels": {"nova.io/require-syscall-profiles": "true"}});
    cluster.apply(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}))?;
    let result =
        run_cases(cluster).with_context(|| cluster.kubectl(&format!("events -n {CONFINED}")).unwrap_or_default());
    cluster.kubectl(&format!("delete namespace {CONFINED}"))?;
    result
}

fn run_cases(cluster: &Cluster) -> anyhow::Result<()> {
    let busybox = add_profile(cluster, CONFINED, "busybox", &[])?;
    let curl = add_profile(cluster, CONFINED, "curl", &["mkdir", "mkdirat"])?;

    // Under Kata, the pod `shadow` shows a known gap; see docs/reference/kubernetes/resources.md.
    let pods = include_str!("apps/syscalls.yaml").split("---\n");
    let pods: Vec<_> = pods.filter(|pod| !cluster.has_kata() || !pod.contains("{name: shadow}")).collect();
    let pods = with_class(cluster, &pods.join("---\n")).replace("BUSYBOX", &busybox).replace("CURL", &curl);

    wait_until("the pods are admitted", || cluster.kubectl_input(&format!("apply -n {CONFINED} --filename=-"), &pods))?;
    containers_have_own_profiles(cluster)?;
    wait_for_event(cluster, "pair", "Denied exec of /usr/bin/curl")?;
    wait_for_event(cluster, "tagged", "not pinned by digest")?;
    if !cluster.has_kata() {
        wait_for_event(cluster, "shadow", "is not nova's own")?;
    }
    exec_is_confined_or_refused(cluster, &busybox)?;
    calls_outlast_restarts(cluster)?;
    cluster.kubectl(&format!("label namespace {CONFINED} nova.io/require-syscall-profiles-"))?;
    wait_for_event(cluster, "tagged", "runs unconfined")?;
    cluster.kubectl_wait(&format!("wait -n {CONFINED} --for=condition=Ready pod/tagged"))?;
    cluster.kubectl(&format!("delete syscallprofile busybox -n {CONFINED}"))?;
    wait_for_log(cluster, "narrow", "exec 126").context("a deleted profile must fail closed").map(drop)
}

/// Creates the profile of `localhost/<name>`, which lists only busybox as a program. Returns the pinned image.
pub(super) fn add_profile(
    cluster: &Cluster,
    namespace: &str,
    name: &str,
    extra_calls: &[&str],
) -> anyhow::Result<String> {
    let image = cluster.on("node-1", &format!("ctr -n k8s.io images ls -q | grep localhost/{name}@"))?;
    let (_, digest) = image.trim().split_once('@').context("no digest")?;
    let sha256 = cluster.on("control", "sha256sum \"$(command -v busybox)\" | cut -c-64")?;
    let names: Vec<_> = SYSCALLS.split_whitespace().chain(extra_calls.iter().copied()).collect();

    let architectures = ["SCMP_ARCH_X86_64", "SCMP_ARCH_AARCH64"];
    let syscalls = json!([{"names": names, "action": "SCMP_ACT_ALLOW"}]);
    cluster.apply(json!({
        "apiVersion": "nova.io/v1alpha1", "kind": "SyscallProfile", "metadata": {"name": name, "namespace": namespace},
        "spec": {
            "serviceAccount": "default", "image": digest,
            "seccomp": {"defaultAction": "SCMP_ACT_ERRNO", "architectures": architectures, "syscalls": syscalls},
            "nova": {"programs": [{"path": "/usr/bin/busybox", "sha256": sha256.trim()}], "execute": ["/"]},
        },
    }))?;

    cluster.kubectl_wait(&format!("wait -n {namespace} --for=condition=Ready syscallprofile/{name}"))?;
    Ok(image.trim().to_owned())
}

fn containers_have_own_profiles(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl_wait(&format!("wait -n {CONFINED} --for=condition=Ready pod/pair"))?;
    let narrow = wait_for_log(cluster, "narrow", "exec 0")?;
    ensure!(narrow.contains("'/tmp/app': Operation not permitted") && !narrow.contains("TICKET"), "{narrow}");

    let wide = wait_for_log(cluster, "wide", "curl: Operation not permitted")?;
    ensure!(wide.contains("created"), "{wide}");

    let restarts = query(cluster, &format!("pod pair -n {CONFINED}"), ".status.containerStatuses[*].restartCount")?;
    ensure!(restarts == ["0", "0"], "{restarts:?}");
    Ok(())
}

fn exec_is_confined_or_refused(cluster: &Cluster, busybox: &str) -> anyhow::Result<()> {
    let error = cluster.exec(CONFINED, "pair", "true").err().context("exec succeeded")?;
    ensure!(format!("{error:#}").contains("exec would bypass"), "{error:#}");

    let debug = |name, image| {
        let options = "--profile=baseline --image-pull-policy=IfNotPresent";
        cluster
            .kubectl(&format!("debug pair -n {CONFINED} {options} --container={name} --image={image} -- mkdir /tmp/x"))
    };

    debug("profiled", busybox)?;
    wait_for_log(cluster, "profiled", "Operation not permitted")?;
    debug("unprofiled", "localhost/curl:1")?;
    wait_for_event(cluster, "pair", "container unprofiled")
}

/// Stops the syscall supervisor for longer than a microVM's verdict timeout, kills it, and then restarts the agent.
fn calls_outlast_restarts(cluster: &Cluster) -> anyhow::Result<()> {
    let node = query(cluster, &format!("pod pair -n {CONFINED}"), ".spec.nodeName")?.concat();
    let own = "pgrep --ns 1 --nslist pid --full '^/var/lib/nova/.*/nova-syscall-supervisor run'";
    cluster.on(&node, &format!("pid=$({own}); kill -STOP $pid; sleep 3; kill -KILL $pid"))?;
    let agent = format!("-n {NAMESPACE} -l app.kubernetes.io/name=nova-node --field-selector=spec.nodeName={node}");
    cluster.kubectl(&format!("delete pod {agent}"))?;
    super::wait_rollout(cluster, NAMESPACE, "daemonset/nova-node")?;
    let before = wait_for_log(cluster, "narrow", "exec 0")?;
    let log = wait_for_log(cluster, "narrow", &format!("{before}exec "))?;
    let failure = log.lines().find(|line| line.starts_with("exec ") && *line != "exec 0");
    ensure!(failure.is_none(), "{failure:?}");
    Ok(())
}

fn wait_for_log(cluster: &Cluster, container: &str, text: &str) -> anyhow::Result<String> {
    wait_until(&format!("{container} has printed the expected text"), || {
        let log = cluster.kubectl(&format!("logs pair -n {CONFINED} --container={container}"))?;
        ensure!(log.contains(text), "{text:?} is not in {log}");
        Ok(log)
    })
}

fn wait_for_event(cluster: &Cluster, pod: &str, text: &str) -> anyhow::Result<()> {
    wait_until(&format!("{pod} has an Event with {text:?}"), || {
        let events = cluster.kubectl(&format!("events -n {CONFINED} --for=pod/{pod} --types=Warning"))?;
        ensure!(events.contains(text), "{events}");
        Ok(())
    })
}
