//! Fuzzes credential injection in every form with arbitrary request heads and bodies. No placeholder may remain in the
//! head. The input is also parsed as the response of an OAuth token endpoint and of STS.
#![no_main]

use std::time::SystemTime;

use http::request::Parts;
use http::{HeaderName, HeaderValue, Request, StatusCode};
use libfuzzer_sys::fuzz_target;
use nova_engine::data::{BodyKind, CredentialForm, InjectionPoints};
use nova_supervisor::credentials::{
    BodyAction, Credential, CredentialFilter, CredentialLocation, Injection, Redactor, find_in_head,
    parse_sts_response, parse_token_response,
};

/// Contains no placeholder itself, so any placeholder found after injection was missed.
const TEXT: &str = "user:s3cr3t \"&=%";
const KEYS: &str = r#"{"access_key_id": "AK", "secret_access_key": "s3cr3t"}"#;

fuzz_target!(|data: &[u8]| {
    let redactor = Redactor { assertion: TEXT, current: None };
    drop(parse_token_response(StatusCode::OK, data, redactor));
    assert!(parse_token_response(StatusCode::BAD_REQUEST, data, redactor).is_err());
    drop(parse_sts_response(StatusCode::OK, data, redactor, SystemTime::UNIX_EPOCH));
    assert!(parse_sts_response(StatusCode::BAD_REQUEST, data, redactor, SystemTime::UNIX_EPOCH).is_err());

    let Some((head, body)) = parse(data) else { return };
    for form in forms() {
        check_filter(&form, head.clone());

        let file = if matches!(form, CredentialForm::Sigv4 { .. }) { KEYS } else { TEXT };
        let Ok(credential) = Credential::parse("key", file.as_bytes()) else { return };
        let injection =
            Injection { credential: &credential, form: &form, additional: &[], now: SystemTime::UNIX_EPOCH };
        let mut head = head.clone();
        let Ok(action) = injection.apply(&mut head) else { continue };
        assert_eq!(find_in_head(&head), None, "{form:?}");
        match action {
            BodyAction::Substitute(kind) => {
                if let Ok(substituted) = injection.substitute_body(&mut head, kind, body.to_vec(), 1 << 20) {
                    let again = injection.substitute_body(&mut head, kind, substituted.to_vec(), 1 << 20);
                    assert_eq!(again, Ok(substituted));
                }
            }
            BodyAction::Sign => assert_eq!(injection.sign(&mut head, body), Ok(())),
            BodyAction::SignChunks => {
                // Chunked bodies span lines, so they follow the first NUL of the input.
                let chunks = data.splitn(2, |&byte| byte == 0).last().unwrap_or_default();
                let signed = injection.chunk_signer(&head).ok().and_then(|mut signer| signer.push(chunks));
                assert!(signed.is_none_or(|signed| signed.len() <= chunks.len()));
            }
            BodyAction::Pass => {}
        }
    }
});

/// Checks that one pass removes all of the app's own credentials.
fn check_filter(form: &CredentialForm, mut head: Parts) {
    let filter = CredentialFilter { declared: &[form], injected: Some(form) };
    assert!(filter.remove(&mut head).is_ok());
    assert_eq!(filter.remove(&mut head), Ok(false));
    assert!(!matches!(filter.find(&head), Some(CredentialLocation::Header(_) | CredentialLocation::BasicUser)));
}

fn forms() -> [CredentialForm; 6] {
    let body = [BodyKind::Json, BodyKind::Form, BodyKind::Text].into();
    [
        CredentialForm::Header { header: "x-api-key".to_owned() },
        CredentialForm::Bearer,
        CredentialForm::Basic,
        CredentialForm::Query { parameter: "key".to_owned() },
        CredentialForm::Sigv4 { region: "r".to_owned(), service: "s".to_owned() },
        CredentialForm::Placeholder(InjectionPoints {
            placeholder: None,
            header: ["authorization".to_owned(), "x-api-key".to_owned()].into(),
            parameter: ["key".to_owned()].into(),
            body,
        }),
    ]
}

/// Parses a request from lines: the target first, then `name: value` headers. The last line without a colon is the
/// body.
fn parse(data: &[u8]) -> Option<(Parts, &[u8])> {
    let mut lines = data.splitn(12, |&byte| byte == b'\n');
    let target = lines.next()?;
    let mut request = Request::builder().uri([b"/", target].concat().as_slice()).body(()).ok()?;
    let mut body = &b""[..];

    for line in lines {
        match line.iter().position(|&byte| byte == b':') {
            Some(colon) => {
                let name = HeaderName::from_bytes(&line[..colon]).ok()?;
                request.headers_mut().append(name, HeaderValue::from_bytes(&line[colon + 1..]).ok()?);
            }
            None => body = line,
        }
    }

    Some((request.into_parts().0, body))
}
