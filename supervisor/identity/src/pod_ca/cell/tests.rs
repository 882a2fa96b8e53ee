use std::time::Duration;

use super::*;
use crate::pod_ca::tests::names;

const HOUR: Duration = Duration::from_secs(3600);
const LIFETIME: Duration = Duration::from_secs(16 * 3600);

/// A simulated guest with a virtual clock.
struct Guest {
    issuer: PodCaIssuer,
    cell: PodCaCell,
    start: SystemTime,
}

impl Guest {
    fn new() -> Self {
        let issuer = PodCaIssuer::self_signed(LIFETIME);
        let guest = Self { issuer, cell: PodCaCell::default(), start: SystemTime::now() };
        guest.refresh(Duration::ZERO, &["api.test"]);
        guest
    }

    /// Renews at `start + after` for rules that name `hosts`, and returns the snapshot for the guest.
    fn refresh(&self, after: Duration, hosts: &[&str]) -> TrustSnapshot {
        let now = self.start + after;
        self.cell.renew(&self.issuer, "x", &names(hosts), now).unwrap();
        self.cell.snapshot(now)
    }

    fn signer(&self, after: Duration, host: &str) -> Option<Arc<PodCa>> {
        self.cell.signer(host, self.start + after)
    }
}

fn is_same(one: &Option<Arc<PodCa>>, other: &Option<Arc<PodCa>>) -> bool {
    one.as_ref().zip(other.as_ref()).is_some_and(|(one, other)| Arc::ptr_eq(one, other))
}

#[test]
fn empty_cell_has_no_signer() {
    let cell = PodCaCell::default();
    assert!(cell.signer("api.test", SystemTime::now()).is_none() && cell.snapshot(SystemTime::now()).pem().is_empty());
    cell.renew(&PodCaIssuer::self_signed(LIFETIME), "x", &names(&[]), SystemTime::now()).unwrap();
    assert!(cell.snapshot(SystemTime::now()).pem().is_empty(), "no rule intercepts, so there should be no CA");
}

#[test]
fn unconfirmed_ca_never_signs() {
    let guest = Guest::new();
    let first = guest.signer(Duration::ZERO, "api.test");
    assert!(first.is_some(), "the first CA should sign without confirmation");

    let snapshot = guest.refresh(LIFETIME / 2, &["api.test"]);
    assert_eq!(snapshot.cas.len(), 2);
    assert!(is_same(&first, &guest.signer(LIFETIME - HOUR / 2, "api.test")), "the old CA should sign until it expires");
    assert!(guest.signer(LIFETIME, "api.test").is_none(), "an unconfirmed CA must not sign");
    assert!(guest.cell.may_cover("api.test", guest.start + LIFETIME));
}

#[test]
fn hands_over_shortly_before_expiry() {
    let guest = Guest::new();
    let first = guest.signer(Duration::ZERO, "api.test");
    assert_eq!(guest.refresh(LIFETIME / 2 - HOUR, &["api.test"]).cas.len(), 1, "renewal is not due yet");

    let snapshot = guest.refresh(LIFETIME / 2, &["api.test"]);
    assert_eq!(snapshot.pem().matches("BEGIN CERTIFICATE").count(), 2, "the guest should trust both CAs");

    guest.cell.confirm(&snapshot);
    assert!(is_same(&first, &guest.signer(LIFETIME - 2 * HOUR, "api.test")), "the oldest CA should keep signing");

    let next = guest.signer(LIFETIME - HOUR / 2, "api.test");
    assert!(next.is_some() && !is_same(&first, &next));

    let later = guest.refresh(LIFETIME, &["api.test"]);
    assert!(Arc::ptr_eq(&later.cas[0], next.as_ref().unwrap()), "the expired CA should be removed");
    assert_eq!(later.cas.len(), 2, "the second CA should have been renewed too");
}

#[test]
fn uses_new_ca_only_for_new_names() {
    let guest = Guest::new();
    let first = guest.signer(Duration::ZERO, "api.test");
    let snapshot = guest.refresh(HOUR, &["api.test", "later.test"]);
    assert!(guest.signer(HOUR, "later.test").is_none(), "an unconfirmed CA must not sign");
    guest.cell.confirm(&snapshot);
    assert!(is_same(&first, &guest.signer(HOUR, "api.test")));
    assert!(guest.signer(HOUR, "later.test").is_some());
}

#[test]
fn bounds_ca_count_and_keeps_oldest() {
    let guest = Guest::new();
    let first = guest.signer(Duration::ZERO, "api.test");

    let mut hosts = vec!["api.test".to_owned()];
    for number in 0..2 * MAX_CAS {
        hosts.push(format!("n{number}.test"));
        let snapshot = guest.refresh(HOUR, &hosts.iter().map(String::as_str).collect::<Vec<_>>());
        assert!(snapshot.cas.len() <= MAX_CAS);
        guest.cell.confirm(&snapshot);
    }

    assert!(is_same(&first, &guest.signer(HOUR, "api.test")));
    assert!(hosts.iter().all(|host| guest.signer(HOUR, host).is_some()));
}

#[test]
fn keeps_signers_when_names_are_added() {
    let guest = Guest::new();
    let mut hosts = vec!["api.test"];
    let mut signers = Vec::new();
    for host in ["a.test", "b.test", "c.test", "d.test", "e.test"] {
        hosts.push(host);
        guest.cell.confirm(&guest.refresh(HOUR, &hosts));
        signers.push(guest.signer(HOUR, host));
    }

    for (host, signer) in hosts[1..].iter().zip(&signers) {
        assert!(is_same(signer, &guest.signer(HOUR, host)), "{host}");
    }
}

#[test]
fn bounds_snapshot_size() {
    let guest = Guest::new();
    let first = guest.signer(Duration::ZERO, "api.test");
    for round in 0..4 {
        let hosts: Vec<_> = (0..1000).map(|host| format!("{}.r{round}-{host}.test", "long".repeat(15))).collect();
        let snapshot = guest.refresh(HOUR, &hosts.iter().map(String::as_str).collect::<Vec<_>>());
        assert!(trust::encode(snapshot.pem()).is_ok(), "{round}: {} bytes", snapshot.pem().len());
        guest.cell.confirm(&snapshot);
        assert!(guest.signer(HOUR, &hosts[0]).is_some() && is_same(&first, &guest.signer(HOUR, "api.test")));
    }
}

#[test]
fn reports_expiry_and_successor() {
    let guest = Guest::new();
    let expiry_at = |after: Duration| guest.cell.expiry(guest.start + after);
    assert_eq!(expiry_at(LIFETIME / 2), None);

    let snapshot = guest.refresh(LIFETIME / 2, &["api.test"]);
    let expires_at = guest.start + LIFETIME;
    let unconfirmed = expiry_at(LIFETIME - HOUR);
    assert_eq!(unconfirmed, Some(CaExpiry::NoSuccessor { expires_at }), "an unconfirmed CA is not a successor");
    assert_eq!(expiry_at(LIFETIME), Some(CaExpiry::Expired));

    guest.cell.confirm(&snapshot);
    let successor_created_at = guest.start + LIFETIME / 2;
    assert_eq!(expiry_at(LIFETIME - HOUR), Some(CaExpiry::HasSuccessor { expires_at, successor_created_at }));
    assert_eq!(expiry_at(LIFETIME), None);
}

#[test]
fn replaces_ca_after_clock_moves_back() {
    let guest = Guest::new();
    guest.refresh(10 * LIFETIME, &["api.test"]);
    assert!(guest.signer(10 * LIFETIME, "api.test").is_some());
    assert!(guest.signer(HOUR, "api.test").is_none(), "the CA is not valid yet");
    guest.refresh(HOUR, &["api.test"]);
    assert_eq!(guest.signer(HOUR, "api.test").unwrap().created_at(), guest.start + HOUR);
}
