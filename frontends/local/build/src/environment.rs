//! Gives `RUN` steps nova's CA and the placeholders of secrets, through `runtime.sh`.
//!
//! Only variables point to the CA. An edit of the image's own bundle would end up in a layer, and a mount over it would
//! break `update-ca-certificates`.

use std::collections::BTreeMap;
use std::io::{self, Write};

use serde_json::Value;

use crate::base::append_bytes;

/// The trust files in the builder.
const BUILDER_TRUST_DIR: &str = "/run/nova/trust";
/// The directory at which `builder.sh` mounts their copy in a step.
const STEP_TRUST_DIR: &str = "/dev/nova";

/// Adds the runtime and its files to `archive`. `builder_env` is the output of `env` in the builder.
pub(crate) fn pack(
    builder_env: &str,
    configured: &BTreeMap<String, String>,
    archive: &mut tar::Builder<impl Write>,
) -> io::Result<()> {
    let bundle = format!("{STEP_TRUST_DIR}/bundle.pem");

    // Variables that also carry other settings yield to the Dockerfile's.
    let mut defaults =
        vec![format!("APT_CONFIG={STEP_TRUST_DIR}/apt.conf"), format!("SYSTEM_WGETRC={STEP_TRUST_DIR}/wgetrc")];
    let mut overrides = vec![format!("GIT_SSL_CAINFO={bundle}")];
    for variable in builder_env.lines().filter(|line| line.contains(BUILDER_TRUST_DIR)) {
        let list = if variable.starts_with("JAVA_TOOL_OPTIONS=") { &mut defaults } else { &mut overrides };
        list.push(variable.replace(BUILDER_TRUST_DIR, STEP_TRUST_DIR));
    }
    overrides.extend(configured.iter().map(|(name, value)| format!("{name}={value}")));

    // The last value of a variable applies.
    let prepend = format!(r#"s|"env":\[|&{},|"#, sed_replacement(defaults));
    let append = format!(r#"s|],"cwd":|,{}&|"#, sed_replacement(overrides));

    let files = [
        ("runtime", include_str!("runtime.sh").to_owned()),
        ("environment.sed", format!("{prepend}\n{append}\n")),
        ("trust/apt.conf", format!("Acquire::https::CaInfo \"{bundle}\";\n")),
        ("trust/wgetrc", format!("ca_certificate = {bundle}\n")),
    ];
    files.iter().try_for_each(|(path, text)| append_bytes(archive, path, text.as_bytes()))
}

/// Returns a JSON array without its brackets, escaped for `s|...|HERE|`.
fn sed_replacement(items: Vec<String>) -> String {
    let encoded: Vec<_> = items.into_iter().map(|item| Value::String(item).to_string()).collect();
    encoded.join(",").replace('\\', r"\\").replace('&', r"\&").replace('|', r"\|")
}
