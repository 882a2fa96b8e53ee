//! What `[interception]` may hold.

use std::time::Duration;

use nova_daemon::config::Document;

use super::{InterceptionConfig, value};

/// Longer than most programs run. A program that reads its trust store once and runs longer must be restarted.
const DEFAULT_POD_CA_LIFETIME: Duration = Duration::from_hours(90 * 24);
/// Less would end before the app of a pod has made its first call.
const MIN_POD_CA_LIFETIME: Duration = Duration::from_hours(1);
/// To see a renewal in a lab.
const MIN_DEV_POD_CA_LIFETIME: Duration = Duration::from_secs(1);

pub(super) fn parse_interception(document: &Document<'_>, dev: bool) -> InterceptionConfig {
    let mut section = document.optional_section("interception");
    let (chain, key) = (section.optional_file("chain"), section.optional_file("key"));
    match (section.has("chain"), section.has("key")) {
        (true, false) => section.reject("chain", "stands alone", "add key, the intermediate's, PEM, mode 0400 or 0600"),
        (false, true) => {
            section.reject("key", "stands alone", "add chain, the intermediate first and its root last, PEM")
        }
        _ => {}
    }
    let lifetime = section.optional("lifetime", value::duration).unwrap_or(DEFAULT_POD_CA_LIFETIME);
    if lifetime < if dev { MIN_DEV_POD_CA_LIFETIME } else { MIN_POD_CA_LIFETIME } {
        section.reject(
            "lifetime",
            "is shorter than an hour",
            "write \"90d\": a program that reads its store once works for half of it at least",
        );
    }
    section.finish();
    InterceptionConfig { intermediate: chain.zip(key), lifetime }
}
