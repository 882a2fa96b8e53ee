//! The validator's result is independent of how its input is fragmented, and agrees with httparse on mutated input.

use http::Method;
use nova_framing::{MessageLimits, Validator, ValidatorEvent, escape_target};
use proptest::prelude::*;

use super::raw::{CHUNKED_HEAD, feed_in_chunks, feed_requests, feed_responses, mutate, request_validator};

/// Returns one valid or invalid sample of each kind of message.
fn samples() -> Vec<String> {
    let get = "GET /a HTTP/1.1\r\nHost: a\r\n\r\n";
    vec![
        get.repeat(3),
        format!("\r\n{get}"),
        format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nhello{get}"),
        format!("{CHUNKED_HEAD}5\r\nhello\r\n1\r\nx\r\n0\r\nA: b\r\n\r\n{get}"),
        format!("{CHUNKED_HEAD}5\r\nhello\r\n5;x\r\nhello\r\n0\r\n\r\n"),
        format!("{CHUNKED_HEAD}5\r\nhelloX\n"),
        format!("{CHUNKED_HEAD}0\r\nHost: b\r\n\r\n{get}"),
        format!("{get}GET / HTTP/1.1\r\nHost: a\nX: y\r\n\r\n"),
        format!("{get}CONNECT a:1 HTTP/1.1\r\n\r\n{get}"),
        "GET / HTTP/1.1\r\nHost: a\r\nX: a\rb\r\n\r\n".to_owned(),
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_owned(),
    ]
}

#[test]
fn ignores_input_fragmentation() {
    for sample in samples() {
        let expected = feed_requests(sample.as_bytes());
        for chunk_size in 1..sample.len() {
            let actual = feed_in_chunks(request_validator(), sample.as_bytes(), chunk_size);
            assert_eq!(actual, expected, "{sample:?} in chunks of {chunk_size}");
        }

        for offset in 1..sample.len() {
            let mut validator = request_validator();
            let first = validator.feed(&sample.as_bytes()[..offset]);
            if first.rejection.is_none() {
                let second = validator.feed(&sample.as_bytes()[first.release..]);
                let actual = (first.release + second.release, second.rejection);
                assert_eq!(actual, (expected.0.len(), expected.3), "{sample:?} split at {offset}");
            }
        }
    }
}

/// Generates bytes, biased towards those that are significant to an HTTP parser.
fn interesting_byte() -> impl Strategy<Value = u8> {
    prop_oneof![prop::sample::select(b"\r\n\t\0 :;,#/*0159afAF+-_.%[]@?\"<>`HT".to_vec()), any::<u8>(),]
}

fn mutated() -> impl Strategy<Value = Vec<u8>> {
    let edits = prop::collection::vec((any::<prop::sample::Index>(), 0..3u8, interesting_byte()), 0..4);
    (prop::sample::select(samples()), edits).prop_map(|(sample, edits)| mutate(sample, edits))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, failure_persistence: None, ..ProptestConfig::default() })]

    /// Smoke run of the fuzz targets: no panics, no dependence on fragmentation, and httparse ends each head where the
    /// validator does.
    #[test]
    fn fuzz_smoke_requests(input in mutated(), chunk_size in 1..40usize) {
        let expected = feed_requests(&input);
        prop_assert_eq!(&feed_in_chunks(request_validator(), &input, chunk_size), &expected);
        let mut validator = request_validator();
        let mut offset = 0;
        while let Ok(step) = validator.step(&input[offset..]) {
            if let ValidatorEvent::Request(_) = step.event {
                let mut fields = [httparse::EMPTY_HEADER; 100];
                let mut request = httparse::Request::new(&mut fields);
                prop_assert_eq!(request.parse(&input[offset..]), Ok(httparse::Status::Complete(step.release)));
                let target = request.path.unwrap_or_default();
                prop_assert!(escape_target(target).parse::<http::Uri>().is_ok(), "{}", target);
            }
            if step.event == ValidatorEvent::NeedMore || step.event == ValidatorEvent::Raw {
                break;
            }
            offset += step.release;
        }
    }

    #[test]
    fn fuzz_smoke_responses(input in mutated(), status in 100..600u16, chunk_size in 1..40usize) {
        let text = String::from_utf8_lossy(&input).replace("GET /a HTTP/1.1", &format!("HTTP/1.1 {status} x"));
        let input = text.replace("POST / HTTP/1.1", &format!("HTTP/1.1 {status} x")).into_bytes();
        let expected = feed_responses(Method::GET, &input);
        let mut validator = Validator::responses(MessageLimits::default());
        validator.expect_response_to(&Method::GET);
        prop_assert_eq!(&feed_in_chunks(validator, &input, chunk_size), &expected);
    }

    #[test]
    fn fuzz_smoke_noise(input in prop::collection::vec(any::<u8>(), 0..300), chunk_size in 1..40usize) {
        prop_assert_eq!(feed_in_chunks(request_validator(), &input, chunk_size), feed_requests(&input));
    }
}
