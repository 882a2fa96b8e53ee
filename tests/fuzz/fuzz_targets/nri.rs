//! Fuzzes the framing of an NRI connection. The frames must not depend on how the bytes arrive, and must round-trip.
#![no_main]

// Included by path, since depending on its crate would add the Kubernetes client to the instrumented build.
#[path = "../../../frontends/kubernetes/agent/src/nri/frame.rs"]
mod frame;

use frame::Decoder;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let whole = Decoder::default().push(data);
    let mut decoder = Decoder::default();
    let bytewise: Result<Vec<_>, _> = data.chunks(1).map(|byte| decoder.push(byte)).collect();
    assert_eq!(bytewise.map(|frames| frames.concat()), whole);
    for frame in whole.unwrap_or_default() {
        assert_eq!(Decoder::default().push(&frame.encode()), Ok(vec![frame]));
    }
});
