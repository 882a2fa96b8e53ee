//! `nova-kube-agent run`: embeds `nova-agent`, and connects it to the API server, containerd and `nova-cni`.

use std::convert::Infallible;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use nova_agent::Agent;
use nova_agent::cli::RunOptions;
use nova_kube_api::node_config::NodeConfigStatus;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::context::{ClusterDns, Context, Health, Options};
use crate::gate::StartGate;
use crate::health::HealthReporter;
use crate::kata::KataMonitor;
use crate::paths::{self, DEDICATED_UIDS, INSTANCES, SUPERVISOR_UID};
use crate::supervisors::{bundles, config, upgrade};
use crate::{files, host, logs, node_config, nri, placements};

/// Runs until SIGTERM, and leaves the children running for the next agent.
pub(crate) async fn run(mut options: Options) -> anyhow::Result<()> {
    let status = watch::Sender::new(NodeConfigStatus::default());
    let kata = if options.kata {
        Some(KataMonitor::start(options.kata_paths.clone(), status.clone()).await)
    } else {
        status.send_modify(|status| status.kata_problem = "the chart's kata.enabled is false".to_owned());
        None
    };
    options.kata = kata.as_ref().is_some_and(KataMonitor::needs_vsock);
    options.vsock.seccomp_handlers = crate::install::seccomp_handlers()?;

    let resolv_conf = fs::read_to_string("/etc/resolv.conf").context("failed to read /etc/resolv.conf")?;
    let dns = ClusterDns::parse(&resolv_conf)?;
    let client = kube::Client::try_default().await.context("failed to configure the Kubernetes client")?;

    files::create_dir(Path::new(paths::RUN), 0o755, None)?;
    files::create_dir(Path::new(paths::STATE), 0o755, None)?;
    files::create_dir(Path::new(paths::CACHE), 0o700, None)?;

    let (config_tx, config) = watch::channel(Arc::new(node_config::cached()));
    let context = Context { options, dns, client, config, status, health: Health::default() };

    let mut tasks = JoinSet::new();
    tasks.spawn(node_config::run(context.clone(), config_tx));
    let secrets = crate::secrets::Secrets::start(&context, &mut tasks).await?;

    let mut agent_options = agent_options(&context.options)?;
    crate::syscalls::prepare(&context.options, &mut agent_options)?;
    host::run(nova_kata::cni::ensure_supervisor_netns)?
        .context("failed to create the supervisors' network namespace")?;
    config::write_all(&context.options, &context.dns)?;

    nova_agent::app::run_with(agent_options, async |agent| {
        // Pods have been adopted, and supervisors connect once this closure returns.
        spawn_sources(&context, agent, kata, &mut tasks);
        let listener = nova_agent::sockets::listen(Path::new(paths::CNI_SOCKET), 0o600, None)?;
        tasks.spawn(StartGate { context: context.clone(), agent: Arc::clone(agent), secrets }.serve(listener));
        Ok(tasks)
    })
    .await
}

fn spawn_sources(context: &Context, agent: &Arc<Agent>, kata: Option<KataMonitor>, tasks: &mut JoinSet<Infallible>) {
    let sandboxes = watch::Sender::new(nri::restore(agent));
    tasks.spawn(placements::run(context.clone(), Arc::clone(agent), sandboxes.subscribe()));
    tasks.spawn(nri::Plugin { context: context.clone(), agent: Arc::clone(agent), sandboxes }.run());

    crate::services::spawn(context, &agent.node().table, tasks);
    tasks.spawn(bundles::deliver(context.clone(), Arc::clone(agent)));
    tasks.spawn(bundles::reserve_dedicated(context.clone(), Arc::clone(agent)));
    tasks.spawn(crate::syscalls::report_unconfined(context.clone()));
    tasks.spawn(crate::syscalls::deliver(context.clone(), Arc::clone(agent)));

    tasks.spawn(logs::run(Arc::clone(agent)));
    tasks.spawn(crate::events::run(context.clone()));

    let (pending, upgrade) = watch::channel(Some("the supervisors are starting".to_owned()));
    tasks.spawn(upgrade::run(Arc::clone(agent), pending));

    let expects_kata = kata.is_some();
    if let Some(kata) = kata {
        tasks.spawn(kata.run(upgrade.clone()));
    }
    tasks.spawn(HealthReporter { context: context.clone(), agent: Arc::clone(agent), upgrade, expects_kata }.run());
}

fn agent_options(options: &Options) -> anyhow::Result<RunOptions> {
    let user = SUPERVISOR_UID.to_string();
    let (first, last) = DEDICATED_UIDS;
    let mut agent = RunOptions::parse_embedded(&[
        "--keep",
        "--guests=kata",
        "--host-port=15001",
        "--host-port=15002",
        // The cluster's CNI allocates the addresses, and nova-cni routes them.
        "--routes=managed",
        "--ip-cooldown-ms=0",
        "--drain-margin-ms=500",
        &format!("--run-dir={}", paths::AGENT_RUN),
        &format!("--control-socket={}", paths::CONTROL_SOCKET),
        &format!("--guest-root={}", paths::GUESTS),
        &format!("--trust-domain={}", options.trust_domain),
        &format!("--supervisor-netns={}", paths::NETNS),
        &format!("--supervisor-uid={user}"),
        &format!("--supervisor-gid={user}"),
        &format!("--dedicated-config={}", config::path(None).display()),
        &format!("--dedicated-dir={}", paths::DEDICATED_STATE),
        &format!("--dedicated-users={first}-{last}"),
        &format!("--credentials-dir={}/dedicated", paths::SECRETS),
    ])?;

    agent.supervisors.supervisor = INSTANCES.map(|instance| config::path(Some(instance))).into();
    agent.spire_socket = Some(Path::new(paths::SECRETS).join("identity.sock"));
    Ok(agent)
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    #[test]
    fn embedded_agent_accepts_its_options() {
        let args = ["run", "--node=node-1", "--namespace=nova", "--trust-domain=prod.example"];
        let matches = Options::augment_args(clap::Command::new("run")).get_matches_from(args);
        let agent = agent_options(&Options::from_arg_matches(&matches).unwrap()).unwrap();
        assert!(agent.children.keep && agent.placements.is_none());
    }
}
