//! What stays as it is within one generation of a pod. Supervisors refuse a change of it, so it takes a newer one.

use nova_proto::control::{Endpoint, State};

/// The first field that changes between two messages of one generation and must not.
pub(crate) fn fixed_field_changed(before: &Endpoint, now: &Endpoint) -> Option<&'static str> {
    // A guest may come after its endpoint, as long as nobody is served.
    let is_begun = before.state() != State::Pending;
    let changed = [
        ("workload_id", before.workload_id != now.workload_id),
        ("spiffe_id", before.spiffe_id != now.spiffe_id),
        ("workload_ip", before.workload_ip != now.workload_ip),
        ("additional_ips", before.additional_ips != now.additional_ips),
        ("image_digest", before.image_digest != now.image_digest),
        ("backend", is_begun && before.backend != now.backend),
        ("boot_token", is_begun && before.boot_token != now.boot_token),
    ];
    changed.into_iter().find_map(|(field, is_changed)| is_changed.then_some(field))
}
