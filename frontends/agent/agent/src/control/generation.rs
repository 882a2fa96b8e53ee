//! Endpoint fields that are immutable within a generation. Supervisors reject changes to them, so a change requires a
//! new generation.

use nova_proto::control::{Endpoint, State};

/// Returns the first immutable field that differs between two endpoints of the same generation.
pub fn changed_immutable_field(before: &Endpoint, after: &Endpoint) -> Option<&'static str> {
    // The guest may be attached while the endpoint is still pending.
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
