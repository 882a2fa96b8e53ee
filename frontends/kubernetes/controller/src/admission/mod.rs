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
mod issuer;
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
use kube::Client;
use nova_daemon::component::ComponentRegistry;

use self::certificate::{CertificateFiles, CertificateResolver};
pub use self::event::PodDirectory;
use self::pod::ClusterConfig;
use self::server::Webhook;

/// Options of the webhook server.
#[derive(Debug, Clone, Args)]
pub struct WebhookOptions {
    /// Listen address, printed to stdout (port 0 picks a free port)
    #[arg(long = "webhook-listen", value_name = "ADDRESS", default_value = "[::]:8443")]
    pub listen: SocketAddr,
    /// PEM certificate chain, reloaded on change [default: issue one, and store it in the Secret nova-webhook]
    #[arg(long = "webhook-certificate", value_name = "FILE", requires = "key")]
    certificate: Option<PathBuf>,
    /// PEM private key, reloaded on change
    #[arg(long = "webhook-key", value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
    /// Namespace of nova's own objects [default: the pod's own]
    #[arg(long)]
    namespace: Option<String>,
    /// Name of the CSI driver that provides socket volumes
    #[arg(long, default_value = nova_proto::uds::DRIVER)]
    driver: String,
    /// Runtime class of VMs that another node agent serves (may be repeated)
    #[arg(long = "machine-class")]
    machines: Vec<String>,
}

impl WebhookOptions {
    /// Returns the files of the certificate. Without any, the webhook needs the API server.
    pub fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.certificate.iter().chain(&self.key)
    }

    pub(crate) fn namespace(&self, client: &Client) -> String {
        self.namespace.clone().unwrap_or_else(|| client.default_namespace().to_owned())
    }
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
    let resolver = Arc::<CertificateResolver>::default();
    let tls = server::acceptor(Arc::clone(&resolver))?;
    supply_certificate(&options, resolver).await?;

    let listener =
        server::listen(options.listen).await.with_context(|| format!("cannot listen on {}", options.listen))?;
    let address = listener.local_addr()?;
    writeln!(io::stdout(), "listening on {address}")?;

    let webhook = Webhook::new(ClusterConfig { driver: options.driver, vm_runtime_classes: options.machines }, pods);
    server::serve(listener, tls, Arc::new(webhook), shutdown).await;
    Ok(())
}

/// Starts the task that keeps the certificate in `resolver` current.
async fn supply_certificate(options: &WebhookOptions, resolver: Arc<CertificateResolver>) -> anyhow::Result<()> {
    if let (Some(chain), Some(key)) = (&options.certificate, &options.key) {
        let files = CertificateFiles::open(chain.clone(), key.clone(), resolver)?;
        tokio::spawn(ComponentRegistry::new(vec![Arc::new(files)]).watch());
        return Ok(());
    }

    let client = Client::try_default().await.context("failed to load the cluster configuration")?;
    let namespace = options.namespace(&client);
    tokio::spawn(Box::pin(async move { issuer::run(client, namespace, &resolver).await }));
    Ok(())
}
