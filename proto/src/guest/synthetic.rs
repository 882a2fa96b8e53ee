//! The addresses to which a guest resolves host names.

use std::fmt;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// From the size of the default, which bounds the relay's memory, to one that leaves room for 3,800 names.
const PREFIX_LENS: RangeInclusive<u8> = 15..=20;
/// The block of the address from which the relay connects to the app.
const PROTOCOL_ASSIGNMENTS: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 0);

/// A range of synthetic addresses, written in CIDR notation. The guest cannot reach a real host in it by address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SyntheticRange(Ipv4Net);

/// An invalid [`SyntheticRange`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages document the variants")]
pub enum SyntheticRangeError {
    #[error("write an IPv4 range from /15 to /20, such as 11.254.0.0/16")]
    Syntax,
    #[error("host bits are set; write {0}")]
    HostBits(Ipv4Net),
    #[error("a guest cannot use these addresses for other hosts; write a range such as 11.254.0.0/16")]
    Special,
}

impl SyntheticRange {
    /// Returns the first address.
    pub fn network(self) -> Ipv4Addr {
        self.0.network()
    }

    /// Returns the number of addresses.
    pub fn size(self) -> usize {
        1 << (32 - self.0.prefix_len())
    }

    /// Returns whether `address` is in the range.
    pub fn contains(self, address: Ipv4Addr) -> bool {
        self.0.contains(&address)
    }
}

impl Default for SyntheticRange {
    /// Returns the benchmarking range 198.18.0.0/15 (RFC 2544), which is not routed on the internet.
    fn default() -> Self {
        Self(Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 15))
    }
}

impl FromStr for SyntheticRange {
    type Err = SyntheticRangeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let range: Ipv4Net = text.parse().map_err(|_| SyntheticRangeError::Syntax)?;
        if !PREFIX_LENS.contains(&range.prefix_len()) {
            return Err(SyntheticRangeError::Syntax);
        }
        if range.trunc() != range {
            return Err(SyntheticRangeError::HostBits(range.trunc()));
        }

        let is_special = matches!(range.network().octets(), [0 | 127 | 224.., ..] | [169, 254, ..]);
        if is_special || range.contains(&PROTOCOL_ASSIGNMENTS) {
            return Err(SyntheticRangeError::Special);
        }

        Ok(Self(range))
    }
}

impl TryFrom<String> for SyntheticRange {
    type Error = SyntheticRangeError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<SyntheticRange> for String {
    fn from(range: SyntheticRange) -> Self {
        range.to_string()
    }
}

impl fmt::Display for SyntheticRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_unusable_ranges() {
        assert_eq!("198.18.0.0/15".parse(), Ok(SyntheticRange::default()));
        assert_eq!("11.254.16.0/20".parse().map(SyntheticRange::size), Ok(4096));

        for text in ["", "11.254.0.0", "11.0.0.0/8", "11.254.0.0/24", "11.254.0.1/16", "fd00::/16"] {
            assert!(text.parse::<SyntheticRange>().is_err(), "{text}");
        }
        for text in ["0.0.0.0/16", "127.0.0.0/16", "169.254.0.0/15", "192.0.0.0/20", "224.0.0.0/16", "255.254.0.0/15"] {
            assert_eq!(text.parse::<SyntheticRange>(), Err(SyntheticRangeError::Special), "{text}");
        }
    }
}
