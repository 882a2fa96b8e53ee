//! HTTP/1 request framing. The first byte selects the read size.

use nova_framing::{MessageLimits, RejectReason, Validator, ValidatorEvent, escape_target};

/// Checks that the outcome does not depend on the read size, and that httparse agrees on where each head ends.
pub fn check(data: &[u8]) {
    let Some((&chunk_size, input)) = data.split_first() else { return };
    assert_eq!(run(input, usize::from(chunk_size).max(1)), run(input, usize::MAX));
    check_against_httparse(input);
}

fn run(input: &[u8], chunk_size: usize) -> (usize, Option<RejectReason>) {
    let mut validator = Validator::requests(MessageLimits::default());
    let mut buffered = Vec::new();
    let mut released = 0;
    for chunk in input.chunks(chunk_size) {
        buffered.extend_from_slice(chunk);
        let progress = validator.feed(&buffered);
        buffered.drain(..progress.release);
        released += progress.release;

        match progress.rejection {
            // The PROXY v2 signature starts with empty lines, which are rejected without waiting for the rest of it.
            Some(RejectReason::ProxyHeader) => return (released, Some(RejectReason::BadRequestLine)),
            Some(reason) => return (released, Some(reason)),
            None => {}
        }
    }

    (released, None)
}

fn check_against_httparse(input: &[u8]) {
    let mut validator = Validator::requests(MessageLimits::default());
    let mut offset = 0;
    while let Ok(step) = validator.step(&input[offset..]) {
        match step.event {
            ValidatorEvent::Request(_) => {
                let mut headers = [httparse::EMPTY_HEADER; 100];
                let mut request = httparse::Request::new(&mut headers);
                let parsed = request.parse(&input[offset..]);
                assert_eq!(parsed, Ok(httparse::Status::Complete(step.release)));
                assert!(request.path.is_some_and(|path| escape_target(path).parse::<http::Uri>().is_ok()));
            }
            ValidatorEvent::NeedMore | ValidatorEvent::Raw => return,
            ValidatorEvent::Response { .. } | ValidatorEvent::End => {}
        }
        offset += step.release;
    }
}
