//! Keeps the AppArmor profile in step with the code. The `kvm` group compiles and enforces it.

use std::collections::BTreeSet;

use nova_proto::container::SAFE_CAPABILITIES;

const POLICY: &str = include_str!("../../../../deploy/apparmor/nova-runtime");

#[test]
fn allows_only_container_capabilities() {
    let (_, profile) = POLICY.split_once("\nprofile nova-restricted ").unwrap();
    let rules = profile.lines().filter_map(|line| line.trim().strip_prefix("capability")?.strip_suffix(','));
    // A rule without names allows every capability, and yields an empty name here.
    let names = rules.flat_map(|rule| rule.trim().split(' '));
    let allowed: BTreeSet<_> = names.map(|name| format!("CAP_{}", name.to_uppercase())).collect();

    let needed = SAFE_CAPABILITIES.into_iter().chain(["CAP_DAC_READ_SEARCH", "CAP_SYS_PTRACE"]);
    assert_eq!(allowed, needed.map(str::to_owned).collect::<BTreeSet<_>>());
}
