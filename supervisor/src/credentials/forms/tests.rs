//! Tests every credential form against every location in which an app may put its own value.

use http::{Method, Request};
use nova_engine::data::{BodyKind, InjectionPoints};

use super::*;

const SECRET: &str = "hunter2/\"x\" & y";

fn credential() -> Credential {
    Credential::parse("key", SECRET.as_bytes()).unwrap()
}

fn head(target: &str, headers: &[(&str, &str)]) -> Parts {
    let request = Request::builder().method(Method::POST).uri(target);
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    request.body(()).unwrap().into_parts().0
}

fn inject(form: &CredentialForm, head: &mut Parts) -> Result<BodyAction, InjectionError> {
    Injection { credential: &credential(), form, additional: &[], now: SystemTime::UNIX_EPOCH }.apply(head)
}

fn placeholder_form(header: Option<&str>, parameter: Option<&str>, body: &[BodyKind]) -> CredentialForm {
    CredentialForm::Placeholder(InjectionPoints {
        placeholder: None,
        header: header.into_iter().map(str::to_owned).collect(),
        parameter: parameter.into_iter().map(str::to_owned).collect(),
        body: body.iter().copied().collect(),
    })
}

fn header_values(head: &Parts, name: &str) -> Vec<String> {
    head.headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).collect()
}

fn header_form() -> CredentialForm {
    CredentialForm::Header { header: "x-api-key".to_owned() }
}

fn query_form() -> CredentialForm {
    CredentialForm::Query { parameter: "key".to_owned() }
}

#[test]
fn replaces_app_supplied_value() {
    let app_headers = [
        ("authorization", "Bearer own"),
        ("authorization", "Basic b3du"),
        ("x-api-key", "own"),
        ("x_api_key", "own"),
        ("x.api.key", "own"),
    ];

    let basic = format!("Basic {}", STANDARD.encode("user:pass"));
    for (form, value, name, expected) in [
        (CredentialForm::Bearer, "token", "authorization", "Bearer token"),
        (CredentialForm::Basic, "user:pass", "authorization", basic.as_str()),
        (header_form(), "token", "x-api-key", "token"),
    ] {
        let credential = Credential::parse("key", value.as_bytes()).unwrap();
        let mut head = head("/a?b", &app_headers);
        let result = Injection { credential: &credential, form: &form, additional: &[], now: SystemTime::UNIX_EPOCH }
            .apply(&mut head);
        assert_eq!(result, Ok(BodyAction::Pass));
        assert_eq!(header_values(&head, name), [expected], "{form:?}");

        let is_replaced = |other: &str| !head.headers.contains_key(other);
        assert!(
            name != "x-api-key" || (is_replaced("x_api_key") && is_replaced("x.api.key")),
            "alternate spellings must be removed, since some servers merge them"
        );
        assert!(head.headers[name].is_sensitive(), "{form:?}: HPACK must not index the value");
        assert!(!format!("{head:?}").contains(expected), "{form:?}");
    }

    for (target, expected) in [
        ("/a", "/a?key=hunter2%2F%22x%22%20%26%20y"),
        ("/a?key=own&b=c&k%65y=own&key", "/a?b=c&key=hunter2%2F%22x%22%20%26%20y"),
        ("/a?&&keys=1", "/a?keys=1&key=hunter2%2F%22x%22%20%26%20y"),
    ] {
        let mut head = head(target, &app_headers);
        assert_eq!(inject(&query_form(), &mut head), Ok(BodyAction::Pass));
        assert_eq!(head.uri, expected, "{target}");
    }
}

#[test]
fn substitutes_at_declared_points() {
    let mut in_header = head("/a", &[("x-api-key", "v=nova_credential_key;"), ("x-api-key", "plain")]);
    assert_eq!(inject(&placeholder_form(Some("x-api-key"), None, &[]), &mut in_header), Ok(BodyAction::Pass));
    assert_eq!(header_values(&in_header, "x-api-key"), [format!("v={SECRET};"), "plain".to_owned()]);
    assert!(in_header.headers["x-api-key"].is_sensitive());

    let basic = format!("Basic {}", STANDARD.encode("user:nova_credential_key"));
    let mut in_basic = head("/a", &[("authorization", &basic)]);
    assert_eq!(inject(&placeholder_form(Some("authorization"), None, &[]), &mut in_basic), Ok(BodyAction::Pass));
    let expected = format!("Basic {}", STANDARD.encode(format!("user:{SECRET}")));
    assert_eq!(header_values(&in_basic, "authorization"), [expected]);

    let mut in_query = head("/a?x=1&k%65y=a.nova_credential_key&y", &[]);
    assert_eq!(inject(&placeholder_form(None, Some("key"), &[]), &mut in_query), Ok(BodyAction::Pass));
    assert_eq!(in_query.uri, "/a?x=1&k%65y=a.hunter2%2F%22x%22%20%26%20y&y");

    // Without a placeholder, the app's own values are left alone.
    let mut unchanged = head("/a?key=own", &[("x-api-key", "own")]);
    assert_eq!(inject(&placeholder_form(Some("x-api-key"), Some("key"), &[]), &mut unchanged), Ok(BodyAction::Pass));
    assert_eq!(header_values(&unchanged, "x-api-key"), ["own"]);
    assert_eq!(unchanged.uri.to_string(), "/a?key=own");
}

#[test]
fn substitutes_at_each_listed_point() {
    let header = ["authorization", "x-api-key"];
    let parameter = ["key", "token"];
    let header = header.map(str::to_owned).into();
    let parameter = parameter.map(str::to_owned).into();
    let form = CredentialForm::Placeholder(InjectionPoints { header, parameter, ..InjectionPoints::default() });
    let headers = [("authorization", "Bearer nova_credential_key"), ("x-api-key", "nova_credential_key")];
    let mut request = head("/?token=nova_credential_key", &headers);
    assert_eq!(inject(&form, &mut request), Ok(BodyAction::Pass));
    assert_eq!(header_values(&request, "authorization"), [format!("Bearer {SECRET}")]);
    assert_eq!(header_values(&request, "x-api-key"), [SECRET]);
    assert!(request.uri.query().unwrap().starts_with("token=hunter2"));

    let mut request = head("/", &[("user-agent", "nova_credential_key")]);
    assert_eq!(inject(&form, &mut request), Err(InjectionError::Placeholder));
}

#[test]
fn rejects_misplaced_placeholder() {
    let basic = format!("Basic {}", STANDARD.encode("u:nova_credential_key"));
    let misplaced = [
        head("/botnova_credential_key/send", &[]),
        head("/a?other=nova_credential_key", &[]),
        head("/a?other=nova%5fcredential_key", &[]),
        head("/a?nova_credential_key=1", &[]),
        head("/a", &[("cookie", "a=nova_credential_key")]),
        head("/a", &[("x-other", "nova_credential_other")]),
        head("/a", &[("x-other", "nova_credential_")]),
    ];

    let forms = [
        CredentialForm::Bearer,
        header_form(),
        query_form(),
        placeholder_form(Some("x-api-key"), None, &[]),
        placeholder_form(None, Some("key"), &[BodyKind::Json]),
    ];

    for form in &forms {
        for case in &misplaced {
            let mut head = case.clone();
            assert_eq!(inject(form, &mut head), Err(InjectionError::Placeholder), "{form:?} {case:?}");
            assert!(!format!("{:?} {}", header_values(&head, "x-api-key"), head.uri).contains("hunter2"));
        }
    }

    let in_basic = head("/a", &[("authorization", &basic)]);
    for form in [header_form(), placeholder_form(Some("x-api-key"), None, &[])] {
        assert_eq!(inject(&form, &mut in_basic.clone()), Err(InjectionError::Placeholder), "{form:?}");
    }

    // At the declared injection point, but naming another credential.
    for other in ["nova_credential_other", "nova_credential_key nova_credential_other", "nova_credential_key2"] {
        let result = inject(&placeholder_form(Some("x-api-key"), None, &[]), &mut head("/a", &[("x-api-key", other)]));
        assert_eq!(result, Err(InjectionError::Placeholder), "{other}");
    }

    // An app that must supply a value may use a placeholder, since that value is replaced anyway.
    let mut own = head("/a?key=nova_credential_key", &[("x-api-key", "nova_credential_key")]);
    own.uri = Uri::from_static("/a");
    assert_eq!(inject(&header_form(), &mut own), Ok(BodyAction::Pass));
}

#[test]
fn rejects_growth_beyond_limits() {
    let credential = Credential::parse("key", "s".repeat(4096).as_bytes()).unwrap();
    let form = placeholder_form(Some("authorization"), Some("key"), &[BodyKind::Json, BodyKind::Form, BodyKind::Text]);
    let injection = Injection { credential: &credential, form: &form, additional: &[], now: SystemTime::UNIX_EPOCH };
    let many = |count: usize| "nova_credential_key ".repeat(count);
    for kind in [BodyKind::Json, BodyKind::Form, BodyKind::Text] {
        let mut head = head("/", &[]);
        let mut substitute = |count, limit| injection.substitute_body(&mut head, kind, many(count).into_bytes(), limit);
        assert_eq!(substitute(255, 1 << 20).unwrap().len(), 255 * 4097);
        assert_eq!(substitute(300, 1 << 30).err(), Some(InjectionError::BodySize));
        assert_eq!(substitute(256, 1 << 20).err(), Some(InjectionError::BodySize));
    }

    let basic = |count| format!("Basic {}", STANDARD.encode(format!("u:{}", many(count))));
    let few = many(17);
    let too_many = many(18);
    let four = many(4);

    let basic_few = basic(13);
    let basic_too_many = basic(14);
    for (target, headers, fits) in [
        ("/?key=nova_credential_key".to_owned(), vec![few.as_str()], false),
        ("/".to_owned(), vec![few.as_str()], true),
        ("/".to_owned(), vec![too_many.as_str()], false),
        ("/".to_owned(), vec![basic_few.as_str()], true),
        ("/".to_owned(), vec![basic_too_many.as_str()], false),
        // Each header would fit on its own.
        ("/".to_owned(), vec![few.as_str(), "nova_credential_key"], false),
        (format!("/?{}", "key=nova_credential_key&".repeat(15)), vec![], true),
        (format!("/?{}", "key=nova_credential_key&".repeat(16)), vec![], false),
        (format!("/?{}", "key=nova_credential_key&".repeat(2500)), vec![], false),
        // The rest of the head counts towards the limit.
        (format!("/{}", "a".repeat(60_000)), vec![four.as_str()], false),
    ] {
        let headers: Vec<_> = headers.into_iter().map(|value| ("authorization", value)).collect();
        let expected = if fits { Ok(BodyAction::Pass) } else { Err(InjectionError::HeadSize) };
        assert_eq!(injection.apply(&mut head(&target, &headers)), expected, "{target:.40} {headers:.40?}");
    }
}

#[test]
fn substitutes_in_declared_body_kinds() {
    let json = "application/json; charset=utf-8";
    for (content_type, kind, body, expected) in [
        (json, BodyKind::Json, r#"{"k":"nova_credential_key"}"#, r#"{"k":"hunter2/\"x\" & y"}"#),
        ("application/x+json", BodyKind::Json, "[]", "[]"),
        (
            "Application/X-WWW-Form-urlencoded",
            BodyKind::Form,
            "k=nova_credential_key&a=b",
            "k=hunter2%2F%22x%22%20%26%20y&a=b",
        ),
        ("text/plain", BodyKind::Text, "nova_credential_key", SECRET),
    ] {
        let form = placeholder_form(None, None, &[BodyKind::Json, BodyKind::Form, BodyKind::Text]);
        let mut head = head("/", &[("content-type", content_type), ("content-length", "1"), ("trailer", "x")]);
        assert_eq!(inject(&form, &mut head), Ok(BodyAction::Substitute(kind)), "{content_type}");

        let credential = credential();
        let now = SystemTime::UNIX_EPOCH;
        let injection = Injection { credential: &credential, form: &form, additional: &[], now };
        let result = injection.substitute_body(&mut head, kind, body.as_bytes().to_vec(), 1024).unwrap();
        assert_eq!(&*result, expected.as_bytes());
        assert_eq!(header_values(&head, "content-length"), [expected.len().to_string()]);
        assert!(!head.headers.contains_key("trailer"));

        let foreign = injection.substitute_body(&mut head, kind, b"nova_credential_other".to_vec(), 1024);
        assert_eq!(foreign.as_deref(), Ok(&b"nova_credential_other"[..]));
    }

    let form = placeholder_form(None, None, &[BodyKind::Json]);
    for (content_type, expected) in [("text/plain", BodyAction::Pass), ("multipart/form-data", BodyAction::Pass)] {
        assert_eq!(inject(&form, &mut head("/", &[("content-type", content_type)])), Ok(expected));
    }

    let compressed = &[("content-type", json), ("content-encoding", "gzip")];
    assert_eq!(inject(&form, &mut head("/", compressed)), Err(InjectionError::BodyEncoding));
}

#[test]
fn rejects_incompatible_value() {
    let keys = Credential::parse("k", b"{\n\"access_key_id\": \"a\", \"secret_access_key\": \"b\"}").unwrap();
    let sigv4 = CredentialForm::Sigv4 { region: "r".to_owned(), service: "s".to_owned() };
    for (form, fits_text, fits_keys) in [
        (CredentialForm::Bearer, true, false),
        (CredentialForm::Basic, false, false),
        (sigv4, false, true),
        (header_form(), true, false),
        (CredentialForm::Header { header: "host".to_owned() }, false, false),
        (CredentialForm::Header { header: "content-length".to_owned() }, false, false),
        (CredentialForm::Header { header: "a b".to_owned() }, false, false),
        (placeholder_form(Some("transfer-encoding"), None, &[]), false, false),
    ] {
        assert_eq!(Injection::is_compatible(&credential(), &form), fits_text, "{form:?}");
        assert_eq!(Injection::is_compatible(&keys, &form), fits_keys, "{form:?}");
        if !fits_text {
            assert_eq!(inject(&form, &mut head("/", &[])), Err(InjectionError::Form));
        }
    }
}

#[test]
fn rejects_non_ascii_header_value() {
    let credential = Credential::parse("key", "caf\u{e9}".as_bytes()).unwrap();
    let header = placeholder_form(Some("x-api-key"), None, &[]);
    for form in [CredentialForm::Bearer, header_form(), header] {
        assert!(!Injection::is_compatible(&credential, &form), "{form:?}");
    }

    for form in [query_form(), placeholder_form(None, Some("key"), &[BodyKind::Json])] {
        assert!(Injection::is_compatible(&credential, &form), "{form:?}");
    }
}
