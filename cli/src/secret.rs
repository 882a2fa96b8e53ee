//! The syntax of `--secret`: `NAME@HOST[,HOST][,file=PATH][,header=NAME][,parameter=NAME][,app_credentials=allow]`.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use nova_local::grant::{self, join};
use nova_local::shares::SharedPaths;
use nova_proto::local::{Destination, Secret};
use sha2::{Digest, Sha256};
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
/// The supervisor's limit, in bytes.
const MAX_VALUE_LEN: usize = 16 * 1024;
const EXAMPLE: &str = "export API_KEY and write API_KEY@api.example.com, or append ,file=PATH";

/// Parses `flag` and reads the value. Errors name the `setting`, and do not quote `flag`, which may contain the value.
pub(crate) fn read(
    setting: &str,
    flag: &str,
    pod_uid: &str,
    shared: &SharedPaths,
) -> anyhow::Result<(Secret, Zeroizing<Vec<u8>>)> {
    let Some((variable, list)) = flag.split_once('@').filter(|(name, _)| is_variable_name(name)) else {
        bail!("invalid {setting}: expected NAME@HOST, never the value itself; {EXAMPLE}");
    };

    let context = || format!("invalid {setting} {variable}");
    let (mut secret, file) = parse(variable, list, pod_uid).with_context(context)?;
    if let Some(file) = file {
        secret.file = Some(shared.resolve(file).with_context(context)?);
    }

    let value = read_value(variable, secret.file.as_deref(), shared).with_context(context)?;
    Ok((secret, value))
}

/// Describes the source, the hosts and every option, for the user's approval.
pub(crate) fn describe(secret: &Secret) -> String {
    let Secret { credential: _, variable, file, hosts, headers, parameters, allows_app_credentials } = secret;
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

pub(crate) fn placeholder(secret: &Secret) -> String {
    format!("{}{}", nova_model::PLACEHOLDER, secret.credential)
}

fn parse<'a>(variable: &str, list: &'a str, pod_uid: &str) -> anyhow::Result<(Secret, Option<&'a Path>)> {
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
            Some(_) => bail!(
                "unknown option; the options are file=PATH, header=NAME, parameter=NAME and app_credentials=allow"
            ),
            None => match grant::parse_destination(item) {
                Ok(Destination::Host(host)) if !host.starts_with('*') => {
                    hosts.insert(host);
                }
                _ => bail!(
                    "a host must be a full DNS name such as api.example.com, without a wildcard, scheme or port; \
                         for another port, also allow https://HOST:PORT"
                ),
            },
        }
    }

    ensure!(!hosts.is_empty(), "the host is missing; {EXAMPLE}");
    if headers.is_empty() && parameters.is_empty() {
        headers = HEADERS.map(str::to_owned).into();
    }

    // The pod UID keeps a workload from receiving the value of a predecessor with the same name.
    let hash = hex::encode(&Sha256::digest(format!("{pod_uid} {variable}"))[..6]);
    let name = variable.to_ascii_lowercase().replace('_', "-");
    let credential = format!("{name:.40}-{hash}").trim_start_matches('-').to_owned();
    Ok((
        Secret {
            credential,
            variable: variable.to_owned(),
            file: None,
            hosts,
            headers,
            parameters,
            allows_app_credentials,
        },
        file,
    ))
}

fn is_variable_name(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

fn read_value(variable: &str, file: Option<&Path>, shared: &SharedPaths) -> anyhow::Result<Zeroizing<Vec<u8>>> {
    let mut value = Zeroizing::new(Vec::with_capacity(MAX_VALUE_LEN + 3));
    match file {
        // The file may be a pipe, as in `file=/dev/stdin`.
        Some(path) => {
            let context = || format!("failed to read {}", path.display());
            let file = shared.open_resolved(path).with_context(context)?;
            io::copy(&mut file.take(MAX_VALUE_LEN as u64 + 3), &mut *value).with_context(context)?;
        }
        None => {
            let missing =
                || format!("the variable is not in nova's environment; export {variable}, or append ,file=PATH");
            *value = std::env::var_os(variable).with_context(missing)?.into_vec();
        }
    }

    for terminator in [b'\n', b'\r'] {
        value.pop_if(|last| *last == terminator);
    }

    ensure!(!value.is_empty(), "the value is empty");
    ensure!(
        value.len() <= MAX_VALUE_LEN && value.iter().all(|byte| (b' '..=b'~').contains(byte)),
        "the value must be one line of at most {MAX_VALUE_LEN} printable ASCII characters, since it is sent in a header"
    );

    Ok(value)
}
