//! TLS origination: mTLS with the caller's SVID to workloads, and TLS with the rule's settings to external hosts.

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use nova_audit::{DetailCode, Reason};
use nova_engine::data::EgressTarget;
use nova_engine::engine::CaCertificates;
use nova_identity::RootSet;
use nova_proto::ids::SpiffeId;
use rustls::ClientConfig;
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::TlsConnector;

use super::UpstreamDialError;
use super::protocol::Alpn;
use crate::authz::{GrantedCertificate, Permit};
use crate::cause::log_cause;
use crate::endpoint::Endpoint;
use crate::net::stream::Stream;
use crate::net::tls_records::RecordReader;
use crate::tls::{
    ALPN_HTTP2, ALPN_NOVA, Callee, ExternalRoots, HandshakeError, TlsVersions, TrustCell, client_config_for_external,
    client_config_for_spiffe_id, client_config_for_workload, with_client_certificate,
};

/// Handshake timeout for external hosts.
const EXTERNAL_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Handshake timeout for workloads. Longer because the callee's node may queue handshakes.
const WORKLOAD_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(25);

/// Maximum cached workload configurations per thread. The cache is not notified when a callee goes away, and a miss
/// costs only microseconds.
const MAX_WORKLOAD_CONFIGS: usize = 1024;

/// The address of the caller's SVID cell, the callee's ID and the ALPN list.
type WorkloadKey = (usize, SpiffeId, Alpn);
/// A client configuration and the calling endpoint that owns it.
type WorkloadConfig = (Weak<Endpoint>, Arc<ClientConfig>);

/// The name and certificates of the rule's CA, if it has one, and the ALPN list.
type ExternalKey = (Option<(String, Option<CaCertificates>)>, Alpn);
/// A client configuration and the time at which its set of valid CAs next changes.
type ExternalConfig = (Arc<ClientConfig>, Option<UnixTime>);

/// A per-thread TLS client that caches configurations by caller and callee, or by trust root.
pub(super) struct TlsOriginator {
    trust: Arc<TrustCell>,
    /// TLS versions allowed for external hosts.
    versions: TlsVersions,
    workloads: RefCell<HashMap<WorkloadKey, WorkloadConfig>>,
    external: RefCell<HashMap<ExternalKey, ExternalConfig>>,
}

impl TlsOriginator {
    pub(super) fn new(trust: Arc<TrustCell>, versions: TlsVersions) -> Self {
        Self { trust, versions, workloads: RefCell::default(), external: RefCell::default() }
    }

    /// Returns a counter that increases whenever the workload trust bundles change.
    pub(super) fn trust_version(&self) -> u64 {
        self.trust.version()
    }

    /// Performs an mTLS handshake, presenting the caller's SVID and requiring the peer to be exactly `callee`.
    pub(super) async fn connect_workload(
        &self,
        stream: Stream,
        caller: &Endpoint,
        callee: &SpiffeId,
        alpn: Alpn,
        addr: SocketAddr,
    ) -> Result<Stream, UpstreamDialError> {
        let config = self.workload_config(caller, callee, alpn)?;
        let name = ServerName::IpAddress(addr.ip().into());
        let stream = handshake(stream, config, name, addr, WORKLOAD_HANDSHAKE_TIMEOUT).await?;
        self.attach_callee(stream, addr)
    }

    /// Performs a TLS handshake with an external host, and offers the permit's client certificate.
    ///
    /// The server must have the rule's SPIFFE ID, or else the name `host` under the Web PKI roots or the rule's own CA.
    pub(super) async fn connect_external(
        &self,
        stream: Stream,
        host: &str,
        caller: &Endpoint,
        alpn: Alpn,
        permit: &Permit,
        addr: SocketAddr,
    ) -> Result<Stream, UpstreamDialError> {
        let ca = if let Some(EgressTarget::External { ca, .. }) = permit.target() { ca.as_deref() } else { None };
        let spiffe_id = permit.target().and_then(EgressTarget::spiffe_id);
        let mut config = match spiffe_id {
            Some(id) => self.spiffe_config(id, ca, alpn)?,
            None => self.external_config(ca, alpn, permit)?,
        };

        // The cached configurations serve all callers, so they never hold a certificate.
        if let Some(granted) = permit.certificate() {
            let certificate = client_certificate(granted, caller).ok_or(dial_error(HandshakeError::NoSvid, addr))?;
            config = with_client_certificate(&config, certificate);
        }

        let name = ServerName::try_from(host.to_owned()).map_err(|_| UpstreamDialError::new(Reason::BadDestination))?;
        let result = handshake(stream, config, name, addr, EXTERNAL_HANDSHAKE_TIMEOUT).await;
        if spiffe_id.is_some() {
            return self.attach_callee(result?, addr);
        }

        if result.as_ref().is_err_and(|error| error.detail == Some(DetailCode::PeerExpired)) {
            // The rule's CA may have expired during the handshake, which is not the peer's fault.
            self.external_config(ca, alpn, permit)?;
        }

        result
    }

    /// Stores the server's identity in `stream`, which then closes if its SVID is no longer trusted.
    fn attach_callee(&self, mut stream: Stream, addr: SocketAddr) -> Result<Stream, UpstreamDialError> {
        if let Stream::TlsClient(tls, callee_slot) = &mut stream {
            let chain = tls.get_ref().1.peer_certificates().unwrap_or_default();
            let callee = Callee::from_chain(chain, &self.trust);
            *callee_slot = Some(callee.map_err(|failure| dial_error(failure, addr))?);
        }

        Ok(stream)
    }

    fn spiffe_config(
        &self,
        id: &SpiffeId,
        ca: Option<&str>,
        alpn: Alpn,
    ) -> Result<Arc<ClientConfig>, UpstreamDialError> {
        let trust = Arc::clone(&self.trust);
        let ca = ca.map(str::to_owned);
        client_config_for_spiffe_id(trust, id.clone(), ca, alpn, self.versions).map_err(config_failure)
    }

    fn workload_config(
        &self,
        caller: &Endpoint,
        callee: &SpiffeId,
        alpn: Alpn,
    ) -> Result<Arc<ClientConfig>, UpstreamDialError> {
        let key = (std::ptr::from_ref(&*caller.svid) as usize, callee.clone(), alpn);
        let mut configs = self.workloads.borrow_mut();
        if let Some((owner, config)) = configs.get(&key)
            && owner.strong_count() > 0
        {
            return Ok(Arc::clone(config));
        }

        configs.retain(|_, (owner, _)| owner.strong_count() > 0);
        if configs.len() >= MAX_WORKLOAD_CONFIGS {
            configs.clear();
        }

        let svid = Arc::clone(&caller.svid);
        let config =
            client_config_for_workload(svid, Arc::clone(&self.trust), callee.clone(), alpn).map_err(config_failure)?;
        configs.insert(key, (caller.weak(), Arc::clone(&config)));
        Ok(config)
    }

    fn external_config(
        &self,
        ca: Option<&str>,
        alpn: Alpn,
        permit: &Permit,
    ) -> Result<Arc<ClientConfig>, UpstreamDialError> {
        // A new bundle may change the certificates behind a name.
        let key = (ca.map(|name| (name.to_owned(), permit.external_ca().cloned())), alpn);
        let now = UnixTime::now();
        if let Some((config, valid_until)) = self.external.borrow().get(&key)
            && valid_until.is_none_or(|valid_until| now < valid_until)
        {
            return Ok(Arc::clone(config));
        }

        let (roots, valid_until) = match ca {
            None => (ExternalRoots::Web, None),
            Some(name) => {
                let certificates = permit.external_ca().ok_or(UpstreamDialError::new(Reason::UpstreamIdentity))?;
                let certificates = certificates.iter().cloned().map(CertificateDer::from).collect();
                let set = RootSet::from_policy(name, certificates).map_err(config_failure)?;
                let valid_until = set.next_change(now);
                (ExternalRoots::Custom(Arc::new(set)), valid_until)
            }
        };

        let config = client_config_for_external(&roots, alpn, self.versions)
            .map_err(|error| config_failure(error).with_detail(DetailCode::CaExpired))?;
        let mut configs = self.external.borrow_mut();
        if configs.len() >= 64 {
            configs.clear();
        }

        configs.insert(key, (Arc::clone(&config), valid_until));
        Ok(config)
    }
}

/// Returns the chain and key of `granted`, or `None` if it is an SVID that has expired.
fn client_certificate(granted: &GrantedCertificate, caller: &Endpoint) -> Option<Arc<CertifiedKey>> {
    match granted {
        GrantedCertificate::Svid(_) => Some(Arc::clone(&caller.svid.current()?.certified_key)),
        GrantedCertificate::Stored(credential) => Some(Arc::clone(&credential.certificate()?.certified_key)),
    }
}

async fn handshake(
    stream: Stream,
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    addr: SocketAddr,
    timeout: Duration,
) -> Result<Stream, UpstreamDialError> {
    let needs_http2 = config.alpn_protocols.iter().filter(|offer| *offer != ALPN_NOVA).eq([ALPN_HTTP2]);
    let connecting = TlsConnector::from(config).connect(name, stream);
    let failure = match tokio::time::timeout(timeout, connecting).await {
        Err(error) => {
            log_cause!(&error, %addr, ?timeout, "upstream TLS handshake timed out");
            HandshakeError::Timeout
        }
        Ok(Ok(tls)) => {
            let stream = Stream::TlsClient(RecordReader::boxed(tls), None);
            if needs_http2 && !matches!(stream.alpn(), Some(ALPN_HTTP2 | ALPN_NOVA)) {
                return Err(
                    UpstreamDialError::for_addr(Reason::UpstreamMalformed, addr).with_detail(DetailCode::NoHttp2)
                );
            }
            return Ok(stream);
        }
        Ok(Err(error)) => {
            log_cause!(&error, %addr, "upstream TLS handshake failed");
            HandshakeError::from_io(&error)
        }
    };
    Err(dial_error(failure, addr))
}

fn config_failure(error: impl std::error::Error + 'static) -> UpstreamDialError {
    log_cause!(&error, "failed to configure upstream TLS");
    UpstreamDialError::new(Reason::UpstreamIdentity)
}

pub(super) fn dial_error(failure: HandshakeError, addr: SocketAddr) -> UpstreamDialError {
    let reason = match failure {
        HandshakeError::NoSvid => Reason::EndpointNotReady,
        HandshakeError::Timeout => Reason::UpstreamTimeout,
        HandshakeError::Closed => Reason::UpstreamClosed,
        HandshakeError::Protocol => Reason::UpstreamMalformed,
        _ => Reason::UpstreamIdentity,
    };
    UpstreamDialError::for_addr(reason, addr).with_detail(failure.detail())
}

#[cfg(test)]
mod tests {
    use nova_identity::{TrustBundles, TrustDomain};

    use super::*;
    use crate::endpoint::table::tests::endpoint;

    #[test]
    fn bounds_workload_config_cache() {
        let trust = TrustBundles::new(TrustDomain::new("nova.test").unwrap(), Arc::default());
        let originator = TlsOriginator::new(Arc::new(TrustCell::from_pointee(trust)), TlsVersions::Tls13);
        let cache_len_after_call = |caller: &Endpoint, number: usize| {
            let callee = SpiffeId::new(format!("spiffe://nova.test/t/t/w/job-{number}")).unwrap();
            assert!(originator.workload_config(caller, &callee, &[ALPN_HTTP2]).is_ok());
            originator.workloads.borrow().len()
        };

        let caller = endpoint("a", "10.0.0.1", 3);
        for number in 0..2 * MAX_WORKLOAD_CONFIGS {
            assert!(cache_len_after_call(&caller, number) <= MAX_WORKLOAD_CONFIGS);
        }

        drop(caller);
        assert_eq!(cache_len_after_call(&endpoint("b", "10.0.0.2", 4), 0), 1);
    }
}
