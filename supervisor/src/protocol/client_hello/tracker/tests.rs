use proptest::prelude::*;

use super::*;
use crate::protocol::client_hello::tests::client_hello;

const HOST: &str = "api.test";
const NAME: ExpectedTls = ExpectedTls::Name(HOST);
const WARNING: [u8; 7] = [0x15, 3, 1, 0, 2, 1, 90];
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];
const GSSENC_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x30];

fn record(kind: u8, payload: &[u8]) -> Vec<u8> {
    [&[kind, 3, 3][..], &u16::try_from(payload.len()).unwrap().to_be_bytes(), payload].concat()
}

fn fragmented(hello: &[u8], size: usize) -> Vec<u8> {
    hello[5..].chunks(size).flat_map(|part| record(HANDSHAKE, part)).collect()
}

fn server_hello(random: [u8; 32]) -> Vec<u8> {
    [&[SERVER_HELLO, 0, 0, 38, 3, 3][..], &random, &[0, 0x13, 1, 0]].concat()
}

/// Builds a TLS 1.1 ClientHello with one `server_name` extension per list of (type, name) entries.
fn hello_with(lists: &[&[(u8, &str)]]) -> Vec<u8> {
    let vector = |bytes: &[u8]| record(0, bytes).split_off(3);
    let entry = |(kind, name): &(u8, &str)| [vec![*kind], vector(name.as_bytes())].concat();
    let extension =
        |list: &&[(u8, &str)]| [vec![0, 0], vector(&vector(&list.iter().flat_map(entry).collect::<Vec<_>>()))].concat();
    let extensions = vector(&lists.iter().flat_map(extension).collect::<Vec<_>>());
    let body = [&[3, 2][..], &[7; 32], &[0, 0, 2, 0, 0x2f, 1, 0], &extensions].concat();
    record(HANDSHAKE, &[vec![CLIENT_HELLO, 0], vector(&body)].concat())
}

fn wrong_name() -> Result<(), SniError> {
    Err(SniError::WrongName("evil.test".to_owned()))
}

/// Feeds `bytes` in reads of several sizes. Checks that the result is the same each time, that accepted bytes are all
/// forwarded, and that the forbidden name never is.
fn verdict(expected: ExpectedTls, bytes: &[u8]) -> Result<(), SniError> {
    let results = [1, 5, 100, bytes.len()].map(|size| {
        let mut tracker = SniTracker::new(expected);
        let mut forwarded = Vec::new();
        let result = bytes.chunks(size).try_for_each(|read| {
            tracker.client_sent(read)?;
            forwarded.extend(tracker.take_checked());
            Ok(())
        });
        assert!(result.is_err() || forwarded == bytes, "accepted bytes were not forwarded");
        assert!(result.is_ok() || memchr::memmem::find(&forwarded, b"evil").is_none());
        result
    });
    assert!(results.iter().all(|result| *result == results[0]), "{results:?}");
    results[0].clone()
}

/// Encodings of `hello` that some server accepts.
fn encodings(hello: &[u8]) -> Vec<Vec<u8>> {
    let patched = |offset: usize, bytes: [u8; 2]| [&hello[..offset], &bytes, &hello[offset + 2..]].concat();
    vec![
        hello.to_vec(),
        fragmented(hello, 1),
        fragmented(hello, 50),
        patched(1, [2, 0]),
        patched(9, [0, 0]),
        [&WARNING, hello].concat(),
        [&record(HANDSHAKE, &[]), hello].concat(),
        [&record(HANDSHAKE, &HELLO_REQUEST), hello].concat(),
        [record(HANDSHAKE, &hello[5..7]), WARNING.to_vec(), record(HANDSHAKE, &hello[7..])].concat(),
    ]
}

/// Feeds `bytes` one at a time to a tracker that requires TLS. Returns the result, and the bytes that were forwarded.
fn with_required_tls(expected: ExpectedTls, bytes: &[u8]) -> (Result<(), SniError>, Vec<u8>) {
    let mut tracker = SniTracker::new(expected).require_tls();
    let mut forwarded = Vec::new();

    let result = bytes.chunks(1).try_for_each(|read| {
        tracker.client_sent(read)?;
        forwarded.extend(tracker.take_checked());
        Ok(())
    });
    (result.and_then(|()| tracker.client_closed()), forwarded)
}

#[test]
fn required_tls_passes_hello() {
    let hello = client_hello(HOST);
    for preamble in [&[][..], &SSL_REQUEST, &[GSSENC_REQUEST, SSL_REQUEST].concat()] {
        for bytes in [[preamble, &hello].concat(), [preamble, &fragmented(&hello, 50)].concat()] {
            assert_eq!(with_required_tls(NAME, &bytes), (Ok(()), bytes.clone()));
            assert_eq!(with_required_tls(ExpectedTls::Any, &bytes), (Ok(()), bytes));
        }
    }
}

#[test]
fn required_tls_forwards_no_plaintext() {
    let openings = [&b"SSH-2.0-x\r\n"[..], b"\0\0\0\x29\0\x03\0\0user", b"\x16secret", b"\x16\x03\x01\0\x06secret"];
    for opening in openings {
        for expected in [NAME, ExpectedTls::Any] {
            assert_eq!(with_required_tls(expected, opening), (Err(SniError::NotTls), Vec::new()));

            // With `sslmode=prefer`, a client continues in plaintext if the server declines TLS.
            let declined = [&SSL_REQUEST, opening].concat();
            assert_eq!(with_required_tls(expected, &declined), (Err(SniError::NotTls), SSL_REQUEST.to_vec()));
        }
    }
}

#[test]
fn checks_name_in_every_encoding() {
    for bytes in encodings(&client_hello(HOST)) {
        assert_eq!(verdict(NAME, &bytes), Ok(()));
        assert_eq!(verdict(ExpectedTls::NoTls, &bytes), Err(SniError::UnexpectedTls));
    }
    for bytes in encodings(&client_hello("evil.test")) {
        assert_eq!(verdict(NAME, &bytes), wrong_name());
        assert_eq!(verdict(ExpectedTls::NameIfPresent(HOST), &bytes), wrong_name());
        assert_eq!(verdict(ExpectedTls::Any, &bytes), Ok(()));
    }
}

#[test]
fn checks_name_after_postgres_requests() {
    for preamble in [SSL_REQUEST.to_vec(), [GSSENC_REQUEST, SSL_REQUEST].concat(), SSL_REQUEST.repeat(3)] {
        let good = client_hello(HOST);
        let evil = client_hello("evil.test");
        assert_eq!(verdict(NAME, &[&preamble[..], &good].concat()), Ok(()));
        assert_eq!(verdict(NAME, &[&preamble[..], &evil].concat()), wrong_name());
        assert_eq!(verdict(NAME, &[&preamble[..], b"\0\0\0\x10\0\x03\0\0user\0u\0\0"].concat()), Ok(()));
        assert_eq!(verdict(ExpectedTls::NoTls, &[preamble, good].concat()), Err(SniError::UnexpectedTls));
    }
    assert_eq!(verdict(NAME, &[0, 0, 0, 9, 0x04, 0xd2, 0x16, 0x2f, 0]), Err(SniError::Malformed));
}

#[test]
fn missing_name_is_opt_in() {
    for bytes in [client_hello("192.0.2.1"), vec![0x80, 28, 1, 3, 5, 0, 3, 0, 0, 0, 16], hello_with(&[])] {
        assert_eq!(verdict(NAME, &bytes), Err(SniError::NoName));
        assert_eq!(verdict(ExpectedTls::NameIfPresent(HOST), &bytes), Ok(()));
    }
}

#[test]
fn unparsable_hello_is_not_a_missing_name() {
    let hello = client_hello("evil.test");
    let name = memchr::memmem::find(&hello, b"evil.test").unwrap();

    // Invalid UTF-8, an unknown name type, and a message length that is too short.
    for (offset, byte) in [(name + 4, 0xff), (name - 3, 7), (8, 40)] {
        let mut hello = hello.clone();
        hello[offset] = byte;
        assert_eq!(verdict(ExpectedTls::NameIfPresent(HOST), &hello), Err(SniError::Malformed), "{offset}");
    }
}

#[test]
fn accepts_exactly_one_matching_name() {
    let optional = ExpectedTls::NameIfPresent(HOST);
    let allowed = (0, HOST);
    let evil = (0, "evil.test");
    assert_eq!(verdict(NAME, &hello_with(&[&[(0, "API.test.")]])), Ok(()));

    for address in ["169.254.169.254", "::1"] {
        assert_eq!(verdict(optional, &hello_with(&[&[(0, address)]])), Err(SniError::WrongName(address.to_owned())));
    }

    for lists in [&[&[allowed, evil][..]][..], &[&[allowed, (7, "x"), evil]], &[&[allowed], &[evil]], &[&[]]] {
        assert_eq!(verdict(optional, &hello_with(lists)), Err(SniError::Malformed), "{lists:?}");
    }
}

#[test]
fn rejects_unfinished_hello() {
    let hello = client_hello("evil.test");
    let start = record(HANDSHAKE, &hello[5..hello.len() - 1]);
    assert_eq!(verdict(NAME, &[&start[..], b"junk"].concat()), Err(SniError::Malformed));

    let mut tracker = SniTracker::new(NAME);
    assert_eq!((tracker.client_sent(&start), tracker.client_closed()), (Ok(()), Err(SniError::Malformed)));
    assert_eq!(verdict(NAME, &[start, WARNING.repeat(20_000)].concat()), Err(SniError::TooLong));

    let huge = [&[CLIENT_HELLO, 0xff, 0, 0][..], &hello[9..]].concat();
    assert_eq!(verdict(NAME, &record(HANDSHAKE, &huge)), Err(SniError::TooLong));
}

#[test]
fn forwards_mongodb_hello_of_any_length() {
    for (length, request_id) in (276..1100u32).flat_map(|length| [1u32, 0x1c8, 0x0301_0116].map(|id| (length, id))) {
        let mut message = [length, request_id, 0, 2004, 0].map(u32::to_le_bytes).concat();
        message.extend(b"admin.$cmd\0\0\0\0\0\xff\xff\xff\xff\0\0\0\0\x10ismaster\0\x01\0\0\0");
        message.resize(usize::try_from(length).unwrap(), b'a');
        assert_eq!(verdict(ExpectedTls::NoTls, &message), Ok(()), "{length} {request_id}");
    }
}

#[test]
fn forwards_short_messages() {
    for bytes in
        [&[0x16][..], &[0x16, 3, 1], &[0x17, 3, 0, 0, 9], &[0xff, 0xfd, 1], &[0x80], &[0, 0, 0], b"SSH-2.0-x\r\n"]
    {
        assert_eq!(verdict(NAME, bytes), Ok(()), "{bytes:?}");
    }
}

#[test]
fn checks_second_hello() {
    let good = client_hello(HOST);
    let evil = client_hello("evil.test");
    for between in [Vec::new(), record(CHANGE_CIPHER_SPEC, &[1]), record(0x17, b"early data"), good.clone()] {
        assert_eq!(verdict(NAME, &[&good[..], &between, &evil].concat()), wrong_name());
        assert_eq!(verdict(NAME, &[&good[..], &between, &good].concat()), Ok(()));
    }
    assert_eq!(verdict(NAME, &record(HANDSHAKE, &[&good[5..], &evil[5..]].concat())), wrong_name());
}

#[test]
fn only_retry_request_prolongs_tracking() {
    for (random, is_retry) in [(HELLO_RETRY_RANDOM, true), ([7; 32], false)] {
        let reply = record(HANDSHAKE, &server_hello(random));
        let requested = [&record(HANDSHAKE, &HELLO_REQUEST)[..], &reply].concat();
        for reply in [fragmented(&reply, 20), [&WARNING[..], &reply].concat(), [b"NS", &reply[..]].concat(), requested]
        {
            let mut tracker = SniTracker::new(NAME);
            tracker.server_sent(b"220 a banner before the ClientHello\r\n");
            assert_eq!(tracker.client_sent(&client_hello(HOST)), Ok(()));
            reply.chunks(1).for_each(|byte| tracker.server_sent(byte));
            assert_eq!(tracker.is_done(), !is_retry);
            assert_eq!(tracker.client_sent(&client_hello(HOST)), Ok(()));
            assert!(tracker.is_done());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn fuzz_smoke_verdict_ignores_read_sizes(
        edits in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
        record_size in 1..600usize,
    ) {
        let mut bytes = fragmented(&client_hello(HOST), record_size);
        for (offset, byte) in edits {
            *offset.get_mut(&mut bytes) = byte;
        }
        let [bytewise, whole] = [1, bytes.len()].map(|size| {
            let mut tracker = SniTracker::new(NAME);
            bytes.chunks(size).try_for_each(|read| tracker.client_sent(read))
        });
        prop_assert_eq!(bytewise, whole);
    }
}
