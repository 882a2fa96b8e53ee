//! The properties of the fuzz targets that have a seed corpus in `tests/fuzz/seeds`. They live in a library so that
//! `cargo test` runs the seeds without libFuzzer.

pub mod capture;
pub mod direct;
pub mod h2_frames;
#[cfg(feature = "supervisor")]
pub mod hello_tracker;
pub mod hpack;
pub mod http1_request;
pub mod http1_response;
pub mod layers;

use std::ops::Range;

/// The length of the HTTP/2 client preface.
const PREFACE_LEN: usize = 24;
const HEADERS: u8 = 1;

/// An HTTP/2 frame, parsed independently of the code under test.
struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    /// Byte range of the payload. It may extend beyond the input.
    payload: Range<usize>,
}

/// Returns the frames whose header is complete.
fn frames(bytes: &[u8]) -> impl Iterator<Item = Frame> {
    let mut offset = 0;
    std::iter::from_fn(move || {
        let &[l0, l1, l2, kind, flags, s0, s1, s2, s3] = bytes.get(offset..)?.first_chunk()?;
        let payload = offset + 9..offset + 9 + u32::from_be_bytes([0, l0, l1, l2]) as usize;
        offset = payload.end;
        Some(Frame { kind, flags, stream: u32::from_be_bytes([s0 & 0x7f, s1, s2, s3]), payload })
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    /// Runs each seed unchanged, and with single bit flips in each of its first 256 bytes.
    fn run_seeds(target: &str, check: fn(&[u8])) {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds").join(target);
        let seeds: Vec<_> = directory.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
        assert!(!seeds.is_empty());

        for path in seeds {
            println!("{}", path.display());
            let seed = std::fs::read(path).unwrap();
            check(&seed);

            for (offset, bit) in (0..seed.len().min(256)).flat_map(|offset| [(offset, 0x01), (offset, 0x80)]) {
                let mut mutated = seed.clone();
                mutated[offset] ^= bit;
                check(&mutated);
            }
        }
    }

    #[test]
    fn capture_seeds() {
        run_seeds("capture", crate::capture::check);
    }

    #[test]
    #[cfg(feature = "nodes")]
    fn http1_paths_seeds() {
        run_seeds("http1_paths", |seed| {
            let input = nova_testkit::differential::Input::parse(seed);
            crate::direct::check(input.requests);
            crate::direct::check_response(input.response);
        });
    }

    #[test]
    fn http1_request_seeds() {
        run_seeds("http1_request", crate::http1_request::check);
    }

    #[test]
    fn http1_response_seeds() {
        run_seeds("http1_response", crate::http1_response::check);
    }

    #[test]
    fn layers_seeds() {
        run_seeds("layers", crate::layers::check);
    }

    #[test]
    fn hpack_seeds() {
        run_seeds("hpack", crate::hpack::check);
    }

    #[test]
    #[cfg(feature = "supervisor")]
    fn hello_tracker_seeds() {
        run_seeds("hello_tracker", crate::hello_tracker::check);
    }

    #[test]
    fn h2_frames_seeds() {
        run_seeds("h2_frames", crate::h2_frames::check);
    }
}
