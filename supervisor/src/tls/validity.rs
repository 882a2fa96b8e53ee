//! Tells the owner of a handshake which certificate had expired or was not valid yet.
//!
//! The error of a verifier also selects the alert, and the errors for `certificate_expired` have no room for a name. The
//! verifiers are shared between connections, so they leave the certificate in a slot of the handshake's future.

use std::cell::RefCell;
use std::time::UNIX_EPOCH;

use nova_audit::{DetailCode, InvalidCertificate};
use nova_identity::{IdentifyError, Svid, format_time, name_with_bound};
use nova_proto::ids::SpiffeId;
use rustls::pki_types::{CertificateDer, UnixTime};

/// Maximum bytes of a name in an audit record. An unauthenticated peer chooses it.
const MAX_NAME_LEN: usize = 255;

tokio::task_local! {
    static LAST: RefCell<Option<CertificateFailure>>;
}

/// A certificate that was outside its validity period.
pub(crate) struct CertificateFailure {
    /// The detail of the failure that it caused.
    pub(crate) detail: DetailCode,
    pub(crate) certificate: Box<InvalidCertificate>,
}

/// The name and the expiry time of one of our own SVIDs.
#[derive(Debug)]
pub(super) struct OwnValidity {
    spiffe_id: SpiffeId,
    not_after: UnixTime,
}

/// Runs `handshakes`, and also returns the last certificate whose validity period made one of them fail.
pub(crate) async fn with_certificate_failure<T>(
    handshakes: impl Future<Output = T>,
) -> (T, Option<CertificateFailure>) {
    let run = async {
        let output = handshakes.await;
        (output, LAST.with(RefCell::take))
    };
    LAST.scope(RefCell::default(), run).await
}

/// Notes the certificate that `error` is about, if it is about a validity period.
pub(super) fn note_peer(error: &IdentifyError, leaf: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) {
    let mut certificate = InvalidCertificate::default();
    let (detail, bound) = match *error {
        IdentifyError::Expired(not_after) => {
            certificate.not_after = format_time(not_after);
            (DetailCode::PeerExpired, not_after)
        }
        IdentifyError::NotYetValid(not_before) => {
            certificate.not_before = format_time(not_before);
            (DetailCode::PeerNotYetValid, not_before)
        }
        _ => return,
    };

    let mut chain = std::iter::once(leaf).chain(intermediates);
    if let Some(name) = chain.find_map(|der| name_with_bound(der, bound)) {
        name[..name.floor_char_boundary(MAX_NAME_LEN)].clone_into(&mut certificate.name);
    }

    note(detail, certificate);
}

impl OwnValidity {
    pub(super) fn new(svid: &Svid) -> Self {
        let not_after = UnixTime::since_unix_epoch(svid.not_after.duration_since(UNIX_EPOCH).unwrap_or_default());
        Self { spiffe_id: svid.spiffe_id.clone(), not_after }
    }

    /// Notes the SVID as the cause of a handshake without one, unless it was removed before it expired.
    pub(super) fn note_if_expired(&self) {
        if UnixTime::now() >= self.not_after {
            let name = self.spiffe_id.to_string();
            let not_after = format_time(self.not_after);
            note(DetailCode::NoSvid, InvalidCertificate { name, not_after, not_before: String::new() });
        }
    }
}

fn note(detail: DetailCode, certificate: InvalidCertificate) {
    // Fails in a handshake that has no audit record.
    let _ = LAST.try_with(|last| last.replace(Some(CertificateFailure { detail, certificate: Box::new(certificate) })));
}
