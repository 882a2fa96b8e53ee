//! HTTP/1 response framing. The first byte selects the read size, and the second the kind of the request.

use nova_framing::{MessageLimits, RejectReason, RequestKind, Validator, ValidatorEvent};

/// Checks that the outcome does not depend on the read size, and that httparse agrees on where each head ends.
pub fn check(data: &[u8]) {
    let [chunk_size, request_kind, input @ ..] = data else { return };
    let request_kind = [RequestKind::Plain, RequestKind::Head, RequestKind::Connect, RequestKind::Upgrade]
        [usize::from(request_kind % 4)];
    assert_eq!(run(request_kind, input, usize::from(*chunk_size).max(1)), run(request_kind, input, usize::MAX));
    check_against_httparse(request_kind, input);
}

fn validator(request_kind: RequestKind) -> Validator {
    let mut validator = Validator::responses(MessageLimits::default());
    validator.expect(request_kind);
    validator
}

fn run(request_kind: RequestKind, input: &[u8], chunk_size: usize) -> (usize, Option<RejectReason>) {
    let mut validator = validator(request_kind);
    let mut buffered = Vec::new();
    let mut released = 0;
    for chunk in input.chunks(chunk_size) {
        buffered.extend_from_slice(chunk);
        let progress = validator.feed(&buffered);
        buffered.drain(..progress.release);
        released += progress.release;
        if progress.rejection.is_some() {
            return (released, progress.rejection);
        }
    }

    (released, None)
}

fn check_against_httparse(request_kind: RequestKind, input: &[u8]) {
    let mut validator = validator(request_kind);
    let mut offset = 0;
    while let Ok(step) = validator.step(&input[offset..]) {
        match step.event {
            ValidatorEvent::Response { .. } => {
                let mut headers = vec![httparse::EMPTY_HEADER; MessageLimits::default().max_fields(false)];
                let parsed = httparse::Response::new(&mut headers).parse(&input[offset..]);
                assert_eq!(parsed, Ok(httparse::Status::Complete(step.release)));
            }
            ValidatorEvent::End => validator.expect(request_kind),
            ValidatorEvent::NeedMore | ValidatorEvent::Raw => return,
            ValidatorEvent::Request(_) => {}
        }
        offset += step.release;
    }
}
