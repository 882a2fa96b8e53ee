//! `nova-kube-agent run`: embeds `nova-agent`, and connects it to the API server, containerd and `nova-cni`.

use std::convert::Infallible;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use nova_agent::Agent;
use nova_agent::children::IdRange;
use nova_agent::cli::{ChildOptions, GuestMode, RouteMode, RunOptions, SupervisorOptions};
use nova_kube_api::node_config::NodeConfigStatus;
use nova_proto::link::HOST_PORT;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::cni_wait::CniWaitServer;
use crate::context::{ClusterDns, Context, Health, Options};
use crate::health::HealthReporter;
use crate::kata::KataMonitor;
use crate::paths::{self, DEDICATED_UIDS, INSTANCES, SUPERVISOR_UID};
use crate::read_only::ReadOnlyMounts;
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
    files::create_dir(Path::new(paths::AUDIT_EXPORT_STATE), 0o700, Some(paths::AUDIT_READER_ID))?;

    let (config_tx, config) = watch::channel(Arc::new(node_config::cached()));
    let context = Context { options, dns, client, config, status, health: Health::default() };
    context.health.set("dns", context.dns.problem());

    let mut tasks = JoinSet::new();
    tasks.spawn(node_config::run(context.clone(), config_tx));
    let secrets = crate::secrets::Secrets::start(&context, &mut tasks).await?;

    let mut agent_options = agent_options(&context.options);
    crate::syscalls::prepare(&context.options, &mut agent_options)?;
    host::run(nova_kata::cni::ensure_supervisor_netns)?
        .context("failed to create the supervisors' network namespace")?;
    config::write_all(&context.options, &context.dns)?;

    nova_agent::app::run_with(agent_options, async |agent| {
        // Pods have been adopted, and supervisors connect once this closure returns.
        spawn_sources(&context, agent, kata, &mut tasks);
        let listener = nova_agent::host::sockets::listen(Path::new(paths::CNI_SOCKET), 0o600, None)?;
        tasks.spawn(CniWaitServer { context: context.clone(), agent: Arc::clone(agent), secrets }.serve(listener));
        Ok(tasks)
    })
    .await
}

fn spawn_sources(context: &Context, agent: &Arc<Agent>, kata: Option<KataMonitor>, tasks: &mut JoinSet<Infallible>) {
    let sandboxes = watch::Sender::new(nri::restore(agent));
    tasks.spawn(placements::run(context.clone(), Arc::clone(agent), sandboxes.subscribe()));

    let read_only = ReadOnlyMounts::new(paths::READ_ONLY);
    tasks.spawn(nri::Plugin { context: context.clone(), agent: Arc::clone(agent), sandboxes, read_only }.run());

    crate::services::spawn(context, &agent.node().table, tasks);
    tasks.spawn(bundles::deliver(context.clone(), Arc::clone(agent)));
    tasks.spawn(bundles::reserve_dedicated(context.clone(), Arc::clone(agent)));
    tasks.spawn(crate::syscalls::report_unconfined(context.clone()));
    tasks.spawn(crate::syscalls::deliver(context.clone(), Arc::clone(agent)));

    tasks.spawn(logs::run(Arc::clone(agent)));
    tasks.spawn(crate::recordings::run(context.clone()));
    tasks.spawn(crate::events::run(context.clone()));

    let (pending, upgrade) = watch::channel(Some("the supervisors are starting".to_owned()));
    tasks.spawn(upgrade::run(Arc::clone(agent), pending));

    let expects_kata = kata.is_some();
    if let Some(kata) = kata {
        tasks.spawn(kata.run(upgrade.clone()));
    }
    tasks.spawn(HealthReporter { context: context.clone(), agent: Arc::clone(agent), upgrade, expects_kata }.run());
}

fn agent_options(options: &Options) -> RunOptions {
    let (first, last) = DEDICATED_UIDS;
    let supervisors = SupervisorOptions {
        supervisor: INSTANCES.map(|instance| config::path(Some(instance))).into(),
        dedicated_config: Some(config::path(None)),
        dedicated_dir: Some(paths::DEDICATED_STATE.into()),
        dedicated_secrets: Some(Path::new(paths::SECRETS).join("dedicated")),
        dedicated_users: Some(IdRange { first, last }),
        dedicated_audit_group: Some(paths::AUDIT_READER_ID),
        trust_domain: Some(options.trust_domain.clone()),
        drain_timeout: Duration::from_secs(options.drain_seconds),
        ..SupervisorOptions::default()
    };

    RunOptions {
        run_dir: paths::AGENT_RUN.into(),
        guests: GuestMode::Kata,
        host_port: vec![HOST_PORT, HOST_PORT + 1],
        // The cluster's CNI allocates the addresses, and nova-cni routes them.
        routes: Some(RouteMode::Managed),
        ip_cooldown_ms: 0,
        drain_margin_ms: 500,
        supervisor_netns: Some(paths::NETNS.into()),
        supervisor_uid: vec![SUPERVISOR_UID],
        supervisor_gid: Some(SUPERVISOR_UID),
        spire_socket: options.spire_socket.as_ref().map(|_| Path::new(paths::SECRETS).join("identity.sock")),
        children: ChildOptions { keep: true, ..ChildOptions::default() },
        supervisors,
        ..RunOptions::new(paths::CONTROL_SOCKET, paths::GUESTS)
    }
}
