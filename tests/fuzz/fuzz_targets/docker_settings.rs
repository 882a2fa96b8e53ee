//! Fuzzes the parsers of the Docker flags that `nova run` accepts.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_local::compat;

fuzz_target!(|text: &str| {
    let _ = compat::apply_security_option(&mut Default::default(), text);
    let _ = compat::parse_extra_host(text);
    let _ = compat::parse_memory(text);

    assert!(compat::parse_published(text).unwrap_or_default().len() <= nova_model::MAX_PORTS);
    assert!(!compat::parse_ulimit(text).is_ok_and(|limit| limit.soft > limit.hard));
    assert!(!compat::parse_sysctl(text).is_ok_and(|(name, _)| name.contains('/')));

    for mount in [compat::parse_volume(text), compat::parse_tmpfs(text), compat::parse_mount(text)].iter().flatten() {
        assert!(mount.target.starts_with('/') && compat::check_mount(mount).is_ok());
    }
});
