//! One question to the store, and what its answer means.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode};
use serde::Deserialize;

use crate::config::VaultConfig;
use crate::credentials::value::{Stored, Value, ValueError};
use crate::net::http_client;
use crate::net::http_client::{Answer, Bounds, Service};

/// The longest value with all that a store may say of it.
const BOUNDS: Bounds = Bounds { connect: Duration::from_secs(5), answer: Duration::from_secs(5), bytes: 256 * 1024 };
/// Where a token may ask about itself, if it has the policy `default`.
const ITSELF: &str = "auth/token/lookup-self";
/// Longest text that is repeated of a refusal, in characters.
const MAX_SAID: usize = 200;

/// Why there is no value.
pub(super) enum Fault {
    /// The store answers nobody now, so what it said before may hold.
    Away(String),
    /// Our token does not count any more, so what it said before may hold.
    Token,
    /// There is no such value, or not for us.
    Refused(String),
    /// There is one that cannot be used.
    Unusable(ValueError),
}

/// The store.
pub(super) struct Store(Service);

/// The part of an answer that is read.
#[derive(Deserialize)]
struct Secret {
    data: Version,
}

#[derive(Deserialize)]
struct Version {
    data: Stored,
}

/// What a store says when it does not do as it is asked.
#[derive(Deserialize)]
pub(super) struct Refusal {
    errors: Option<Vec<String>>,
    /// Comes in its place with a secret that was deleted.
    lease_id: Option<String>,
}

impl Store {
    pub(super) fn new(config: &VaultConfig) -> Self {
        // Whoever serves its socket gets our token.
        let uid = config.uid.unwrap_or_else(|| nix::unistd::geteuid().as_raw());
        Self(Service { url: config.url.clone(), ca: config.ca.clone(), guard: None, uid: Some(uid) })
    }

    /// Its address, which is also the audience of JWT-SVIDs for it.
    pub(super) fn address(&self) -> String {
        self.0.shown()
    }

    /// The value at `path`.
    pub(super) async fn read(&self, path: &str, token: Option<&HeaderValue>) -> Result<Value, Fault> {
        let answer = self.ask(Method::GET, path, token, Bytes::new()).await?;
        if answer.status == StatusCode::OK {
            return value(&answer.body);
        }
        // A proxy's error page says nothing about the secret. A truncated body may be the store's, and a deletion must
        // not depend on the size of the secret's metadata.
        let is_from_proxy = !answer.is_truncated && Refusal::read(&answer.body).is_none();
        if is_of_the_store(answer.status) || is_from_proxy {
            return Err(self.away(answer.status));
        }
        match answer.status {
            StatusCode::NOT_FOUND => {
                let remedy = "write the value there, or correct [credentials] path";
                Err(Fault::Refused(format!("there is no {path} in the store: {remedy}")))
            }
            StatusCode::FORBIDDEN if self.is_dead(token, &answer).await => Err(Fault::Token),
            StatusCode::FORBIDDEN => {
                let remedy = "give the policy of the supervisor's token the capability read";
                Err(Fault::Refused(format!("{path} may not be read: {remedy}")))
            }
            status => {
                let remedy = "see that it is a path of KV version 2";
                Err(Fault::Refused(format!("{path} was answered {status}: {remedy}")))
            }
        }
    }

    /// Sends one request; any answer is one, unless it is longer than a value can be.
    pub(super) async fn ask(
        &self,
        method: Method,
        path: &str,
        token: Option<&HeaderValue>,
        body: Bytes,
    ) -> Result<Answer, Fault> {
        let away = |problem: String| Fault::Away(format!("{}: {problem}", self.address()));
        let request = Request::builder().method(method).uri(format!("/v1/{path}")).body(body);
        let mut request = request.map_err(|error| away(error.to_string()))?;
        // Agents that stand in front of a store may ask for it, since no browser can be made to send it.
        request.headers_mut().insert("x-vault-request", HeaderValue::from_static("true"));
        if let Some(token) = token {
            request.headers_mut().insert("x-vault-token", token.clone());
        }
        self.0.send(request, BOUNDS).await.map_err(|fault| match fault {
            // The store is there: whoever may write one secret must not keep others from theirs.
            http_client::Fault::TooLarge(_) => Fault::Unusable(ValueError::TooLong),
            fault => away(fault.to_string()),
        })
    }

    /// What an answer means that is none to the question.
    pub(super) fn away(&self, status: StatusCode) -> Fault {
        let remedy = match status {
            StatusCode::SERVICE_UNAVAILABLE => ": unseal it, or wait until it has started",
            StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => {
                ", but not as a store does: look at what stands in front of it"
            }
            _ if status.is_redirection() => ": redirects are not followed, so write the last address",
            _ => "",
        };
        Fault::Away(format!("{} answered {status}{remedy}", self.address()))
    }

    /// Returns whether a 403 is due to an expired token. If a follow-up request fails, the 403 counts as a revocation.
    async fn is_dead(&self, token: Option<&HeaderValue>, answer: &Answer) -> bool {
        if token.is_none() || Refusal::is_of_dead_token(answer) {
            return token.is_some();
        }
        let denial = async |token| {
            let answer = self.ask(Method::GET, ITSELF, token, Bytes::new()).await.ok()?;
            (answer.status == StatusCode::FORBIDDEN && Refusal::read(&answer.body).is_some()).then_some(answer)
        };
        // Vault tells a dead token from one that may not do this, OpenBao does not. A token that never lived shows which of them this is.
        let never = HeaderValue::from_static("none");
        denial(token).await.is_some() && denial(Some(&never)).await.is_some_and(|it| !Refusal::is_of_dead_token(&it))
    }
}

impl Refusal {
    /// `None`: the body is not what a store writes.
    pub(super) fn read(body: &[u8]) -> Option<Self> {
        let refusal: Self = serde_json::from_slice(body).ok()?;
        (refusal.errors.is_some() || refusal.lease_id.is_some()).then_some(refusal)
    }

    fn is_of_dead_token(answer: &Answer) -> bool {
        Self::read(&answer.body)
            .is_some_and(|refusal| refusal.errors().iter().any(|error| error.contains("invalid token")))
    }

    fn errors(&self) -> &[String] {
        self.errors.as_deref().unwrap_or_default()
    }

    /// What it says, as one short line; nothing if a part of `jwt` is in it.
    pub(super) fn without(&self, jwt: &str) -> Option<String> {
        let said = self.errors().join("; ");
        let words = said.split(|letter: char| letter.is_whitespace() || letter.is_control());
        let line = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
        let quotes = jwt.split('.').any(|part| !part.is_empty() && line.contains(part));
        (!line.is_empty() && !quotes).then(|| line.chars().take(MAX_SAID).collect())
    }
}

/// Whether a status says something of the store, and nothing of what was asked.
fn is_of_the_store(status: StatusCode) -> bool {
    let of_the_moment =
        [StatusCode::REQUEST_TIMEOUT, StatusCode::PRECONDITION_FAILED, StatusCode::TOO_MANY_REQUESTS].contains(&status);
    of_the_moment || !status.is_client_error()
}

fn value(body: &[u8]) -> Result<Value, Fault> {
    // The parser's error would quote what it found.
    let secret: Secret = serde_json::from_slice(body).map_err(|_| Fault::Unusable(ValueError::NoField))?;
    Value::of_fields(secret.data.data).map_err(Fault::Unusable)
}

#[cfg(test)]
mod tests {
    use super::super::fake;
    use super::*;

    fn read(fields: &str) -> Result<Value, String> {
        let answer =
            format!("{{\"lease_id\": \"\", \"data\": {{\"data\": {fields}, \"metadata\": {{\"version\": 2}}}}}}");
        value(answer.as_bytes()).map_err(|fault| match fault {
            Fault::Unusable(error) => error.to_string(),
            _ => "another fault".to_owned(),
        })
    }

    #[test]
    fn a_secret_is_the_field_value_or_keys_of_aws_and_no_error_quotes_it() {
        let text = read(r#"{"value": "s3\"cr3t", "owner": "team"}"#).expect("a text");
        assert_eq!(text.text(), Some(&b"s3\"cr3t"[..]));
        let keys = read(r#"{"access_key_id": "a", "secret_access_key": "b", "session_token": "c"}"#).expect("keys");
        assert!(keys.text().is_none() && keys.keys().is_some_and(|keys| keys.id == "a" && keys.session.is_some()));
        for (fields, told) in [
            ("null", "no text in the field"),
            (r#"{"password": "hunter2"}"#, "no text in the field"),
            (r#"{"value": 12345}"#, "no text in the field"),
            (r#"{"value": {"a": "hunter2"}}"#, "no text in the field"),
            (r#"{"access_key_id": "hunter2"}"#, "no text in the field"),
            (r#"{"value": ""}"#, "empty"),
            (r#"{"value": "hunter2\r\nX-Evil: 1"}"#, "control character"),
            (r#"{"access_key_id": "a", "secret_access_key": "hunter2\n"}"#, "control character"),
        ] {
            let said = read(fields).err().unwrap_or_default();
            assert!(said.contains(told), "{fields}: {said}");
            assert!(!said.contains("hunter2") && !said.contains("12345"), "{said}");
        }
    }

    #[tokio::test]
    async fn only_the_store_itself_can_say_that_there_is_no_such_secret() {
        let (_dir, config) = fake::serve(|path| {
            Some(match path {
                "/v1/never" => (404, r#"{"errors":[]}"#),
                "/v1/deleted" => (404, r#"{"lease_id":"","data":{"data":null,"metadata":{"version":1}}}"#),
                "/v1/denied" => (403, r#"{"errors":["1 error occurred:\n\t* permission denied\n\n"]}"#),
                "/v1/walled" => (403, "<html>blocked</html>"),
                "/v1/unrouted" => (404, r#"{"message":"no route","request_id":"1"}"#),
                _ => (404, ""),
            })
        });
        let store = Store::new(&config);
        for (path, is_said) in [
            ("never", true),
            ("deleted", true),
            ("denied", true),
            ("walled", false),
            ("unrouted", false),
            ("lost", false),
        ] {
            let fault = store.read(path, None).await.err();
            assert_eq!(matches!(fault, Some(Fault::Refused(_))), is_said, "{path}");
            assert_eq!(matches!(fault, Some(Fault::Away(_))), !is_said, "{path}");
        }
    }

    #[tokio::test]
    async fn deletion_counts_whatever_the_metadata_size() {
        let (_dir, config) = fake::serve(|path| {
            let metadata = "x".repeat(path.strip_prefix("/v1/")?.parse().ok()?);
            Some((404, format!(r#"{{"lease_id":"","data":{{"data":null,"metadata":"{metadata}"}}}}"#).leak()))
        });
        for size in ["72000", "1000000"] {
            assert!(matches!(Store::new(&config).read(size, None).await, Err(Fault::Refused(_))), "{size}");
        }
    }

    #[tokio::test]
    async fn denial_counts_when_token_lookup_fails() {
        let (_dir, config) = fake::serve(|path| {
            // No HTTP status has five digits, so the request fails.
            Some(if path.ends_with(ITSELF) { (10_000, "") } else { (403, r#"{"errors":["permission denied"]}"#) })
        });
        let outcome = Store::new(&config).read("secret", Some(&HeaderValue::from_static("token"))).await;
        assert!(matches!(outcome, Err(Fault::Refused(_))));
    }

    #[test]
    fn what_a_store_says_of_a_refusal_is_one_short_line_without_the_token() {
        let said = |errors: &[&str]| {
            let body = serde_json::json!({"errors": errors}).to_string();
            Refusal::read(body.as_bytes()).expect("a refusal").without("aGVhZA.Y2xhaW1z.c2lnbmVk")
        };
        let of_time = "error validating token: invalid not before (nbf) claim";
        assert_eq!(said(&[of_time]).as_deref(), Some(of_time));
        assert_eq!(
            said(&["1 error occurred:\n\t* denied\n\n", "b"]).as_deref(),
            Some("1 error occurred: * denied ; b")
        );
        assert_eq!(said(&["bad signature c2lnbmVk"]), None);
        assert_eq!(said(&[]), None);
        assert_eq!(said(&["x".repeat(5000).as_str()]).map(|line| line.len()), Some(MAX_SAID));
    }

    #[test]
    fn an_answer_of_a_store_in_trouble_takes_no_value_away() {
        for (status, is_of_it) in
            [(307, true), (408, true), (412, true), (429, true), (500, true), (503, true), (400, false), (405, false)]
        {
            assert_eq!(is_of_the_store(StatusCode::from_u16(status).expect("a status")), is_of_it, "{status}");
        }
    }
}
