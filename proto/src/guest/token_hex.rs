//! Serde adapter that encodes the boot token as 32 hex digits.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serializer};

use crate::ids::BootToken;

/// Encodes `token`.
pub fn serialize<S: Serializer>(token: &BootToken, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&format!("{:032x}", u128::from_be_bytes(token.0)))
}

/// Decodes a token. The input is secret, and never appears in the error.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BootToken, D::Error> {
    let text = String::deserialize(deserializer)?;
    parse(&text).ok_or_else(|| D::Error::custom("boot_token must be 32 hex digits"))
}

fn parse(text: &str) -> Option<BootToken> {
    if text.len() != 32 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    Some(BootToken(u128::from_str_radix(text, 16).ok()?.to_be_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_32_hex_digit_token() {
        for bad in ["", "00", "+0000000000000000000000000000000", "0g000000000000000000000000000000", &"0".repeat(33)] {
            assert_eq!(parse(bad), None, "{bad}");
        }
        let token = parse("000102030405060708090A0b0c0d0e0f").unwrap();
        assert_eq!(token.0, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]);
    }
}
