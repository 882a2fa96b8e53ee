//! Parsers for individual TOML values. Each returns a typed value or an [`InvalidValueError`] with a remedy.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use nova_proto::uds::MAX_SOCKET_PATH_LEN;
use toml::de::DeValue;

/// An invalid configuration value. The caller attaches the source location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidValueError {
    /// A description of the error, phrased to follow the key's name.
    pub message: String,
    /// A suggested fix.
    pub remedy: String,
}

impl InvalidValueError {
    /// Creates an error from a description and a suggested fix.
    pub fn new(message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { message: message.into(), remedy: remedy.into() }
    }
}

/// The result of parsing a value.
pub type ParseResult<T> = Result<T, InvalidValueError>;

/// Parses a non-empty string without control characters, borrowing from `value`.
pub fn text<'v>(value: &'v DeValue<'_>) -> ParseResult<&'v str> {
    let not_a_string = || InvalidValueError::new(format!("{} is not a string", describe(value)), "put it in quotes");
    let text = value.as_str().ok_or_else(not_a_string)?;
    if text.is_empty() || text.chars().any(char::is_control) {
        let remedy = "use a non-empty string of printable characters";
        return Err(InvalidValueError::new("is empty or contains control characters", remedy));
    }
    Ok(text)
}

/// Creates an error that quotes the rejected `text`.
fn invalid(text: &str, problem: &str, remedy: impl Into<String>) -> InvalidValueError {
    InvalidValueError::new(format!("{text:?} {problem}"), remedy)
}

fn describe(value: &DeValue<'_>) -> String {
    match value {
        DeValue::Integer(number) => number.to_string(),
        DeValue::Boolean(boolean) => boolean.to_string(),
        other => format!("a value of type {}", other.type_str()),
    }
}

/// Parses a boolean.
pub fn flag(value: &DeValue<'_>) -> ParseResult<bool> {
    value.as_bool().ok_or_else(|| InvalidValueError::new("is not true or false", "write true or false, without quotes"))
}

/// Returns a parser for an integer within `range`.
pub fn number(range: std::ops::RangeInclusive<u64>) -> impl Fn(&DeValue<'_>) -> ParseResult<u64> {
    move |value| {
        let remedy = || format!("use an integer from {} to {}, without quotes", range.start(), range.end());
        let integer = value.as_integer().ok_or_else(|| InvalidValueError::new("is not an integer", remedy()))?;
        match u64::from_str_radix(integer.as_str(), integer.radix()) {
            Ok(number) if range.contains(&number) => Ok(number),
            _ => Err(InvalidValueError::new(format!("{} is out of range", integer.as_str()), remedy())),
        }
    }
}

/// Returns a parser for a `u32` within `range`, such as a UID or a port.
pub fn id(range: std::ops::RangeInclusive<u32>) -> impl Fn(&DeValue<'_>) -> ParseResult<u32> {
    let parse_u64 = number(u64::from(*range.start())..=u64::from(*range.end()));
    move |value| {
        let number = parse_u64(value)?;
        u32::try_from(number).map_err(|_| InvalidValueError::new("is out of range", "use a smaller number"))
    }
}

/// Parses a DNS-style name that is safe to use in scopes, labels and file names.
pub fn dns_name(value: &DeValue<'_>) -> ParseResult<String> {
    let text = text(value)?;
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'.');
    let has_bad_edge = text.starts_with(['-', '.']) || text.ends_with(['-', '.']);
    if text.len() > 253 || !text.bytes().all(is_allowed) || has_bad_edge {
        let remedy = "use 1 to 253 of a-z, 0-9, '-' and '.', with a letter or digit at both ends";
        return Err(invalid(text, "is not a valid name", remedy));
    }

    Ok(text.to_owned())
}

/// Like [`text`], but returns an owned string.
pub fn owned_text(value: &DeValue<'_>) -> ParseResult<String> {
    text(value).map(str::to_owned)
}

/// Returns a parser that accepts exactly the strings in `choices`.
pub fn one_of(choices: &'static [&'static str]) -> impl Fn(&DeValue<'_>) -> ParseResult<&'static str> {
    move |value| {
        let text = text(value)?;
        let remedy = || format!("use one of: {}", choices.join(", "));
        let choice = choices.iter().copied().find(|choice| *choice == text);
        choice.ok_or_else(|| invalid(text, "is not a supported value", remedy()))
    }
}

/// Parses a path without resolving it.
pub fn path(value: &DeValue<'_>) -> ParseResult<PathBuf> {
    text(value).map(PathBuf::from)
}

/// Checks that `path` fits in `sun_path`. Call this after resolving a relative path.
pub fn check_socket_path(path: &std::path::Path) -> ParseResult<()> {
    let len = path.as_os_str().len();
    if len > MAX_SOCKET_PATH_LEN {
        let message =
            format!("{} is {len} bytes long, but a socket path is limited to {MAX_SOCKET_PATH_LEN}", path.display());
        return Err(InvalidValueError::new(message, "choose a shorter directory, such as one under /run"));
    }
    Ok(())
}

/// Parses a duration such as `"10s"` or `"1h30m"`, from one millisecond to one year.
pub fn duration(value: &DeValue<'_>) -> ParseResult<Duration> {
    let remedy = "write a number and a unit in quotes: \"500ms\", \"10s\", \"15m\", \"24h\" or \"7d\"";
    let text = value
        .as_str()
        .ok_or_else(|| InvalidValueError::new(format!("{} is not a duration", describe(value)), remedy))?;

    // A year exceeds every timeout we need and keeps sums of durations far from overflow.
    let range = Duration::from_millis(1)..=Duration::from_hours(365 * 24);
    // humantime panics on some sums near `u64::MAX`, and reads `M` as months rather than minutes.
    Some(text)
        .filter(|text| text.len() <= 16 && !text.contains('M'))
        .and_then(|text| humantime::parse_duration(text).ok())
        .filter(|duration| range.contains(duration))
        .ok_or_else(|| invalid(text, "is not a duration between 1ms and 365d", remedy))
}

/// Parses an IPv4 or IPv6 address.
pub fn ip(value: &DeValue<'_>) -> ParseResult<IpAddr> {
    let text = text(value)?;
    text.parse().map_err(|_| invalid(text, "is not an IP address", "use an address such as \"10.0.0.2\""))
}

/// Parses an IP address and an unprivileged port. An IPv4-mapped address is returned as IPv4.
pub fn listen_address(value: &DeValue<'_>) -> ParseResult<SocketAddr> {
    let text = text(value)?;
    // The highest port is excluded to leave room for the instance in slot 1.
    let address = text.parse().ok().filter(|address: &SocketAddr| (1024..u16::MAX).contains(&address.port()));
    let remedy = "write \"127.0.0.1:9464\" or \"[::1]:9464\"";
    let address =
        address.ok_or_else(|| invalid(text, "is not an IP address with a port from 1024 to 65534", remedy))?;
    Ok(SocketAddr::new(address.ip().to_canonical(), address.port()))
}

/// Parses the address of a DNS server. The port defaults to 53.
pub fn dns_server(value: &DeValue<'_>) -> ParseResult<SocketAddr> {
    let text = text(value)?;
    let with_port = text.parse().ok().or_else(|| crate::net::resolv_conf::parse_server(text));
    let remedy = "write \"10.0.0.2\", \"10.0.0.2:53\" or \"[fd00::1]:53\"";
    // Port 0 is not a valid destination.
    with_port.filter(|server| server.port() > 0).ok_or_else(|| invalid(text, "is not an address", remedy))
}

/// Parses a CIDR block, rejecting one that has host bits set.
pub fn subnet(value: &DeValue<'_>) -> ParseResult<IpNet> {
    let text = text(value)?;
    let remedy = "write a network such as \"10.64.3.0/24\"";
    let net: IpNet = text.parse().map_err(|_| invalid(text, "is not a network", remedy))?;
    if net.trunc() != net {
        return Err(invalid(text, "has host bits set", format!("write \"{}\"", net.trunc())));
    }
    Ok(net)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn toml_value(text: &str) -> DeValue<'_> {
        DeValue::parse(text).unwrap().into_inner()
    }

    #[test]
    fn rejects_invalid_durations() {
        for bad in
            ["10", "\"10\"", "\"\"", "\"s\"", "\"-1s\"", "\"1M\"", "\"0s\"", "\"366d\"", "\"99999999999999999999s\""]
        {
            assert!(duration(&toml_value(bad)).is_err(), "{bad}");
        }

        assert_eq!(duration(&toml_value("\"24h\"")), Ok(Duration::from_secs(86_400)));
        assert_eq!(duration(&toml_value("\"1h30m\"")), Ok(Duration::from_mins(90)));
        assert_eq!(duration(&toml_value("\"500ms\"")), Ok(Duration::from_millis(500)));
    }

    #[test]
    fn suggests_network_without_host_bits() {
        let error = subnet(&toml_value("\"10.64.3.7/24\"")).unwrap_err();
        assert!(error.remedy.contains("10.64.3.0/24"), "{error:?}");
    }

    #[test]
    fn enforces_range_in_any_radix() {
        for bad in ["-1", "65536", "\"8\"", "1.5", "true", "0x10000", "99999999999999999999999"] {
            assert!(id(0..=65535)(&toml_value(bad)).is_err(), "{bad}");
        }
        assert_eq!(id(0..=65535)(&toml_value("0x10")), Ok(16));
        assert_eq!(id(0..=65535)(&toml_value("1_000")), Ok(1000));
    }
}
