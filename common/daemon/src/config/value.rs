//! One value at a time: from TOML to a typed one, or what is wrong with it and what to write instead.

use std::net::{IpAddr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use toml::de::DeValue;

/// What is wrong with a value, without its place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mistake {
    /// What is wrong.
    pub problem: String,
    /// What to write instead.
    pub remedy: String,
}

impl Mistake {
    /// Without a place: that is for the reader of the file to add.
    pub fn new(problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { problem: problem.into(), remedy: remedy.into() }
    }
}

/// A typed value, or what is wrong with it.
pub type Parsed<T> = Result<T, Mistake>;

/// Longest path that fits `sun_path` with its final zero.
const MAX_SOCKET_PATH: usize = 107;

/// A text of visible characters, where it stands.
///
/// # Errors
/// What is wrong with it.
pub fn text<'v>(value: &'v DeValue<'_>) -> Parsed<&'v str> {
    let text =
        value.as_str().ok_or_else(|| Mistake::new(format!("{} is not a text", kind(value)), "put it in quotes"))?;
    if text.is_empty() || text.chars().any(char::is_control) {
        return Err(Mistake::new("is empty or holds control characters", "write a text of visible characters"));
    }
    Ok(text)
}

fn kind(value: &DeValue<'_>) -> String {
    match value {
        DeValue::Integer(number) => number.to_string(),
        DeValue::Boolean(truth) => truth.to_string(),
        other => format!("a value of type {}", other.type_str()),
    }
}

/// True or false.
///
/// # Errors
/// What is wrong with it.
pub fn flag(value: &DeValue<'_>) -> Parsed<bool> {
    value.as_bool().ok_or_else(|| Mistake::new("is not true or false", "write true or false, without quotes"))
}

/// A whole number in a range.
pub fn number(range: std::ops::RangeInclusive<u64>) -> impl Fn(&DeValue<'_>) -> Parsed<u64> {
    move |value| {
        let remedy = || format!("write a whole number from {} to {}, without quotes", range.start(), range.end());
        let integer = value.as_integer().ok_or_else(|| Mistake::new("is not a whole number", remedy()))?;
        match u64::from_str_radix(integer.as_str(), integer.radix()) {
            Ok(number) if range.contains(&number) => Ok(number),
            _ => Err(Mistake::new(format!("{} is out of range", integer.as_str()), remedy())),
        }
    }
}

/// A 32-bit number in a range: ids and ports.
pub fn id(range: std::ops::RangeInclusive<u32>) -> impl Fn(&DeValue<'_>) -> Parsed<u32> {
    let wide = number(u64::from(*range.start())..=u64::from(*range.end()));
    move |value| {
        let number = wide(value)?;
        u32::try_from(number).map_err(|_| Mistake::new("is out of range", "write a smaller number"))
    }
}

/// A name for scopes, labels and file names: what DNS names are made of.
///
/// # Errors
/// What is wrong with it.
pub fn name(value: &DeValue<'_>) -> Parsed<String> {
    let text = text(value)?;
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'.');
    let ends = text.starts_with(['-', '.']) || text.ends_with(['-', '.']);
    if text.len() > 253 || !text.bytes().all(plain) || ends {
        return Err(Mistake::new(
            format!("{text:?} is not a name"),
            "use 1 to 253 of a-z, 0-9, '-' and '.', with a letter or digit at both ends",
        ));
    }
    Ok(text.to_owned())
}

/// A text of visible characters, on its own.
///
/// # Errors
/// What is wrong with it.
pub fn plain_text(value: &DeValue<'_>) -> Parsed<String> {
    text(value).map(str::to_owned)
}

/// One of a few words.
pub fn word(words: &'static [&'static str]) -> impl Fn(&DeValue<'_>) -> Parsed<&'static str> {
    move |value| {
        let text = text(value)?;
        let remedy = || format!("write one of: {}", words.join(", "));
        words
            .iter()
            .find(|word| **word == text)
            .copied()
            .ok_or_else(|| Mistake::new(format!("{text:?} is not known here"), remedy()))
    }
}

/// A path, as it is written.
///
/// # Errors
/// What is wrong with it.
pub fn path(value: &DeValue<'_>) -> Parsed<PathBuf> {
    text(value).map(PathBuf::from)
}

/// The length of a socket's path is checked after it was made absolute.
///
/// # Errors
/// What is wrong with it.
pub fn fits_socket(path: &std::path::Path) -> Parsed<()> {
    let bytes = path.as_os_str().as_bytes().len();
    if bytes > MAX_SOCKET_PATH {
        let problem = format!("{} has {bytes} bytes, a socket's path may have {MAX_SOCKET_PATH}", path.display());
        return Err(Mistake::new(problem, "choose a shorter folder, such as one under /run"));
    }
    Ok(())
}

/// A number with a unit, between a millisecond and a year.
///
/// # Errors
/// What is wrong with it.
pub fn duration(value: &DeValue<'_>) -> Parsed<Duration> {
    let remedy = "write a number and a unit in quotes: \"500ms\", \"10s\", \"15m\", \"24h\" or \"7d\"";
    let text = value.as_str().ok_or_else(|| Mistake::new(format!("{} is not a duration", kind(value)), remedy))?;
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let factor = match unit {
        "ms" => Some(1),
        "s" => Some(1_000),
        "m" => Some(60_000),
        "h" => Some(3_600_000),
        "d" => Some(86_400_000),
        _ => None,
    };
    let millis = factor.and_then(|factor: u64| number.parse::<u64>().ok()?.checked_mul(factor));
    // A year is more than any deadline here, and keeps every later sum of durations far from overflow.
    match millis.filter(|millis| (1..=365 * 86_400_000).contains(millis)) {
        Some(millis) => Ok(Duration::from_millis(millis)),
        None => Err(Mistake::new(format!("{text:?} is not a duration between 1ms and 365d"), remedy)),
    }
}

/// An IP address.
///
/// # Errors
/// What is wrong with it.
pub fn ip(value: &DeValue<'_>) -> Parsed<IpAddr> {
    let text = text(value)?;
    text.parse().map_err(|_| Mistake::new(format!("{text:?} is not an IP address"), "write one such as \"10.0.0.2\""))
}

/// A DNS server: an address, with port 53 unless it says otherwise.
///
/// # Errors
/// What is wrong with it.
pub fn server(value: &DeValue<'_>) -> Parsed<SocketAddr> {
    let text = text(value)?;
    let with_port = text.parse().or_else(|_| text.parse().map(|ip: IpAddr| SocketAddr::new(ip, 53)));
    // Nobody can be asked on port 0.
    with_port.ok().filter(|server| server.port() > 0).ok_or_else(|| {
        Mistake::new(format!("{text:?} is not an address"), "write \"10.0.0.2\", \"10.0.0.2:53\" or \"[fd00::1]:53\"")
    })
}

/// A network without host bits.
///
/// # Errors
/// What is wrong with it.
pub fn subnet(value: &DeValue<'_>) -> Parsed<IpNet> {
    let text = text(value)?;
    let remedy = "write a network such as \"10.64.3.0/24\"";
    let net: IpNet = text.parse().map_err(|_| Mistake::new(format!("{text:?} is not a network"), remedy))?;
    if net.trunc() != net {
        return Err(Mistake::new(format!("{text:?} has host bits set"), format!("write \"{}\"", net.trunc())));
    }
    Ok(net)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn toml_value(text: &str) -> DeValue<'_> {
        DeValue::parse(text).expect("a TOML value").into_inner()
    }

    #[test]
    fn durations_without_a_unit_or_out_of_range_are_refused() {
        for bad in
            ["10", "\"10\"", "\"\"", "\"s\"", "\"-1s\"", "\"1 s\"", "\"0s\"", "\"366d\"", "\"99999999999999999999s\""]
        {
            assert!(duration(&toml_value(bad)).is_err(), "{bad}");
        }
        assert_eq!(duration(&toml_value("\"24h\"")), Ok(Duration::from_secs(86_400)));
        assert_eq!(duration(&toml_value("\"500ms\"")), Ok(Duration::from_millis(500)));
    }

    #[test]
    fn a_network_with_host_bits_is_refused_with_the_network_it_means() {
        let mistake = subnet(&toml_value("\"10.64.3.7/24\"")).expect_err("host bits");
        assert!(mistake.remedy.contains("10.64.3.0/24"), "{mistake:?}");
    }

    #[test]
    fn numbers_keep_to_their_range_in_every_base() {
        for bad in ["-1", "65536", "\"8\"", "1.5", "true", "0x10000", "99999999999999999999999"] {
            assert!(id(0..=65535)(&toml_value(bad)).is_err(), "{bad}");
        }
        assert_eq!(id(0..=65535)(&toml_value("0x10")), Ok(16));
        assert_eq!(id(0..=65535)(&toml_value("1_000")), Ok(1000));
    }
}
