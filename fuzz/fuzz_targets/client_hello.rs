//! The ClientHello tracker on arbitrary bytes: the verdict does not depend on read sizes, and no byte is altered.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_supervisor::egress::client_hello::{Expected, Tracker};

fuzz_target!(|data: &[u8]| {
    let [bytewise, whole] = [1, data.len().max(1)].map(|size| {
        let (mut tracker, mut forwarded) = (Tracker::new(Expected::Name("api.test")), Vec::new());
        let verdict = data.chunks(size).try_for_each(|read| {
            tracker.client_sent(read)?;
            forwarded.extend(tracker.take_checked());
            Ok(())
        });
        assert!(data.starts_with(&forwarded));
        verdict.and_then(|()| tracker.client_closed())
    });
    assert_eq!(bytewise, whole);
});
