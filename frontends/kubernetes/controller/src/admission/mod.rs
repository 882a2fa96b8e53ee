//! The admission webhook.
//!
//! ```text
//! kubectl apply --> API server --/mutate----> adapts nova pods                mutate
//!                              --/validate--> checks Unix socket settings     pod
//!                                             checks the agents' Events       event
//! ```
//!
//! In a namespace with the label `nova.io/runtime-class`, `/enrol/CLASS` first sets the class of a new pod.
//! In strict namespaces, `/validate-environment` also looks for secrets in a pod's variables (`environment`).
//! `/validate-resource` parses nova's resources (`review`), under concurrency limits of its own.
//!
//! Except for Events, the webhook is not a security boundary. The chart's ValidatingAdmissionPolicies check its output,
//! the controller parses resources again, and the components that place, mount and dial a pod validate socket settings
//! again. See `docs/reference/sockets.md` for those rules.

mod certificate;
mod connections;
mod environment;
mod event;
mod meta;
mod mutate;
pub mod pod;
mod probes;
mod review;
pub mod server;

use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use clap::Args;
use nova_daemon::component::ComponentRegistry;

use self::certificate::CertificateResolver;
pub use self::event::PodDirectory;
use self::pod::ClusterConfig;
use self::server::Webhook;

/// Options of the webhook server.
#[derive(Debug, Clone, Args)]
pub struct WebhookOptions {
    /// Listen address, printed to stdout (port 0 picks a free port)
    #[arg(long = "webhook-listen", value_name = "ADDRESS", default_value = "[::]:8443")]
    pub listen: SocketAddr,
    /// PEM certificate chain, reloaded on change
    #[arg(long = "webhook-certificate", value_name = "FILE")]
    pub certificate: PathBuf,
    /// PEM private key, reloaded on change
    #[arg(long = "webhook-key", value_name = "FILE")]
    pub key: PathBuf,
    /// Name of the CSI driver that provides socket volumes
    #[arg(long, default_value = nova_proto::uds::DRIVER)]
    driver: String,
    /// Runtime class of VMs that another node agent serves (may be repeated)
    #[arg(long = "machine-class")]
    machines: Vec<String>,
}

/// Serves the webhook until `shutdown` resolves, then drains the requests in flight. Reviews of Events need `pods`.
///
/// # Errors
/// Fails if the certificate cannot be loaded or the address cannot be bound.
pub async fn serve(
    options: WebhookOptions,
    pods: Option<PodDirectory>,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let certificate = CertificateResolver::open(options.certificate, options.key)?;
    let certificate = Arc::new(certificate);
    let tls = server::acceptor(Arc::clone(&certificate))?;

    let listener =
        server::listen(options.listen).await.with_context(|| format!("cannot listen on {}", options.listen))?;
    let address = listener.local_addr()?;
    writeln!(io::stdout(), "listening on {address}")?;

    tokio::spawn(ComponentRegistry::new(vec![certificate]).watch());
    let webhook = Webhook::new(ClusterConfig { driver: options.driver, vm_runtime_classes: options.machines }, pods);
    server::serve(listener, tls, Arc::new(webhook), shutdown).await;
    Ok(())
}
