//! The `[interception]` section.

use std::time::Duration;

use nova_daemon::config::Document;

use super::{InterceptionConfig, value};

/// Longer than most processes run. One that reads its trust store only once and runs longer must be restarted.
const DEFAULT_POD_CA_LIFETIME: Duration = Duration::from_hours(90 * 24);
/// A shorter-lived CA could expire before the pod's app makes its first call.
const MIN_POD_CA_LIFETIME: Duration = Duration::from_hours(1);
/// Short enough to observe a renewal in a lab.
const MIN_DEV_POD_CA_LIFETIME: Duration = Duration::from_secs(1);

pub(super) fn parse_interception(document: &Document<'_>, dev: bool) -> InterceptionConfig {
    let mut section = document.optional_section("interception");
    let (chain, key) = (section.optional_file("chain"), section.optional_file("key"));
    match (section.has("chain"), section.has("key")) {
        (true, false) => section.reject(
            "chain",
            "requires key",
            "add key: the intermediate's private key in PEM, with mode 0400 or 0600",
        ),
        (false, true) => section.reject(
            "key",
            "requires chain",
            "add chain: a PEM file with the intermediate first and its root last",
        ),
        _ => {}
    }
    let lifetime = section.optional("lifetime", value::duration).unwrap_or(DEFAULT_POD_CA_LIFETIME);
    if lifetime < if dev { MIN_DEV_POD_CA_LIFETIME } else { MIN_POD_CA_LIFETIME } {
        section.reject(
            "lifetime",
            "is shorter than an hour",
            "use \"90d\": a process that reads its trust store only once works for at least half of the lifetime",
        );
    }
    section.finish();
    InterceptionConfig { intermediate: chain.zip(key), lifetime }
}
