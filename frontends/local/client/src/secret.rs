//! The syntax of `--secret`: `NAME@HOST[,HOST][,file=PATH][,header=NAME][,parameter=NAME][,app_credentials=allow]`.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use nova_local::grant::{self, join};
use nova_local::secret::{SecretError, SecretValue, read_value};
use nova_local::shares::SharedPaths;
use nova_local_api::{Destination, Secret, WatchedFile};
use zeroize::Zeroizing;

/// The headers in which common SDKs send API keys. Others are excluded because a server may store them, as it does
/// `User-Agent`, and later show the value to the app. The same holds for query parameters.
const HEADERS: [&str; 10] = [
    "api-key",
    "apikey",
    "authorization",
    "dd-api-key",
    "ocp-apim-subscription-key",
    "private-token",
    "x-api-key",
    "x-auth-token",
    "x-goog-api-key",
    "x-vault-token",
];
const EXAMPLE: &str = "export API_KEY and write API_KEY@api.example.com, or append ,file=PATH";

/// An unusable secret. The message never quotes the flag, which may contain the value.
#[derive(Debug, thiserror::Error)]
pub enum SecretFlagError {
    #[error("invalid --secret: expected NAME@HOST, never the value itself; {EXAMPLE}")]
    Syntax,
    #[error("invalid --secret {variable}: {cause}")]
    Invalid { variable: String, cause: Box<SecretSourceError> },
}

/// A problem with the hosts, the options or the value of a secret.
#[derive(Debug, thiserror::Error)]
pub enum SecretSourceError {
    #[error("unknown option; the options are file=PATH, header=NAME, parameter=NAME and app_credentials=allow")]
    UnknownOption,
    #[error(
        "a host must be a full DNS name such as api.example.com, without a wildcard, scheme or port; for another \
         port, also allow https://HOST:PORT"
    )]
    InvalidHost,
    #[error("the host is missing; {EXAMPLE}")]
    NoHost,
    #[error("failed to read {path}: {cause}")]
    Read { path: PathBuf, cause: io::Error },
    #[error("the variable is not in nova's environment; export {variable}, or write {variable}@HOST,file=PATH")]
    Unset { variable: String },
    #[error(transparent)]
    Value(#[from] SecretError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Parses `flag` and reads the value. Errors do not quote `flag`, which may contain the value.
pub(crate) fn read(flag: &str, pod_uid: &str, shared: &SharedPaths) -> Result<(Secret, SecretValue), SecretFlagError> {
    let Some((variable, list)) = flag.split_once('@').filter(|(name, _)| is_variable_name(name)) else {
        return Err(SecretFlagError::Syntax);
    };

    let invalid = |cause| SecretFlagError::Invalid { variable: variable.to_owned(), cause: Box::new(cause) };
    let (mut secret, file) = parse(variable, list, pod_uid).map_err(invalid)?;
    let value = match file {
        Some(path) => read_file(&mut secret, path, shared),
        None => read_variable(variable),
    };

    Ok((secret, value.map_err(invalid)?))
}

/// Returns whether one of `secrets` takes the place of a preset's `flag`, by having its variable or all its hosts.
pub(crate) fn is_replaced(flag: &str, secrets: &[Secret]) -> bool {
    let Some((variable, list)) = flag.split_once('@') else { return false };
    let Ok((wanted, _)) = parse(variable, list, "") else { return false };

    secrets.iter().any(|secret| secret.variable == variable || secret.hosts.is_superset(&wanted.hosts))
}

/// Describes the source, the hosts and every option.
pub fn describe(secret: &Secret) -> String {
    let Secret { credential: _, variable, file, watched: _, hosts, headers, parameters, allows_app_credentials } =
        secret;
    let mut text = match file {
        Some(path) => format!("the secret in {path:?}"),
        None => format!("your secret {variable}"),
    };

    text += &format!(" to {}", join(hosts, ", "));
    if !headers.iter().eq(HEADERS) {
        text.extend(headers.iter().map(|name| format!(", in the header {name:?}")));
    }
    text.extend(parameters.iter().map(|name| format!(", in the parameter {name:?}")));
    if *allows_app_credentials {
        text += ", and any credential that the app chooses";
    }

    text
}

fn parse<'a>(variable: &str, list: &'a str, pod_uid: &str) -> Result<(Secret, Option<&'a Path>), SecretSourceError> {
    let mut hosts = BTreeSet::new();
    let mut headers = BTreeSet::new();
    let mut parameters = BTreeSet::new();
    let mut file = None;
    let mut allows_app_credentials = false;
    for item in list.split(',') {
        match item.split_once('=') {
            Some(("file", path)) => file = Some(Path::new(path)),
            Some(("header", name)) => {
                headers.insert(name.to_ascii_lowercase());
            }
            Some(("parameter", name)) => {
                parameters.insert(name.to_owned());
            }
            Some(("app_credentials", "allow")) => allows_app_credentials = true,
            Some(_) => return Err(SecretSourceError::UnknownOption),
            None => match grant::parse_destination(item) {
                Ok(Destination::Host(host)) if !host.starts_with('*') => {
                    hosts.insert(host);
                }
                _ => return Err(SecretSourceError::InvalidHost),
            },
        }
    }

    if hosts.is_empty() {
        return Err(SecretSourceError::NoHost);
    }
    if headers.is_empty() && parameters.is_empty() {
        headers = HEADERS.map(str::to_owned).into();
    }

    let mut secret = Secret {
        credential: String::new(),
        variable: variable.to_owned(),
        file: None,
        watched: None,
        hosts,
        headers,
        parameters,
        allows_app_credentials,
    };

    // The pod UID keeps a workload from receiving the value of a predecessor with the same name.
    secret.credential = format!("{}-{pod_uid}", secret.placeholder_name());
    Ok((secret, file))
}

fn is_variable_name(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

fn read_file(secret: &mut Secret, path: &Path, shared: &SharedPaths) -> Result<SecretValue, SecretSourceError> {
    // Shells do not expand the `~` in `file=~/token`.
    let path = match (path.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(home)) => home.join(rest),
        _ => std::path::absolute(path)?,
    };

    let real = shared.resolve(&path)?;
    let file = shared.open_resolved(&real).map_err(|cause| SecretSourceError::Read { path: real.clone(), cause })?;

    // A pipe or a descriptor, as in `file=/dev/stdin`, can be read only now.
    if real.symlink_metadata()?.is_file() {
        secret.watched = Some(WatchedFile { path, work_dir: std::env::current_dir().unwrap_or_default() });
    }

    secret.file = Some(real);
    Ok(read_value(file)?)
}

fn read_variable(variable: &str) -> Result<SecretValue, SecretSourceError> {
    let Some(value) = std::env::var_os(variable) else {
        return Err(SecretSourceError::Unset { variable: variable.to_owned() });
    };

    Ok(read_value(Zeroizing::new(value.into_vec()).as_slice())?)
}
