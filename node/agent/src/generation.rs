//! What stays as it is within one generation of a pod. Supervisors refuse a change of it, so it takes a newer one.

use nova_proto::control::{Endpoint, State};

/// The first field that changes between two messages of one generation and must not.
pub(crate) fn changed_immutable_field(before: &Endpoint, after: &Endpoint) -> Option<&'static str> {
    // A guest may come after its endpoint, as long as nobody is served.
    let past_pending = before.state() != State::Pending;
    let changed = [
        ("workload_id", before.workload_id != after.workload_id),
        ("spiffe_id", before.spiffe_id != after.spiffe_id),
        ("workload_ip", before.workload_ip != after.workload_ip),
        ("additional_ips", before.additional_ips != after.additional_ips),
        ("image_digest", before.image_digest != after.image_digest),
        ("backend", past_pending && before.backend != after.backend),
        ("boot_token", past_pending && before.boot_token != after.boot_token),
    ];
    changed.into_iter().find_map(|(field, is_changed)| is_changed.then_some(field))
}
