//! Replaces the client's signatures in an `aws-chunked` body. Lengths do not change, so the framing stays valid.
//!
//! ```text
//! <size in hex>;chunk-signature=<64 hex digits>\r\n<data>\r\n      repeated
//! 0;chunk-signature=<64 hex digits>\r\n
//! [<name>:<value>\r\n ... x-amz-trailer-signature:<64 hex digits>\r\n] \r\n
//! ```
//! Source: "Signature calculations for the Authorization header: transferring payload in multiple chunks" in the Amazon
//! S3 API reference.

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, header};
use zeroize::Zeroizing;

use super::{AwsKeys, DATE, hmac_sha256, is_hash, sha256_hex, signing_key};

/// A chunk is buffered because its signature comes first. SDKs use 64 KiB to 1 MiB.
const MAX_CHUNK: usize = 16 << 20;
/// Bound on a line, and on all trailers together.
const MAX_TEXT: usize = 4096;

/// Sans-io signer for the chunks of one request body.
pub struct ChunkSigner {
    key: Zeroizing<Vec<u8>>,
    /// The timestamp and scope lines of every string to sign.
    context: String,
    /// Each signature covers the one before it, starting with that of the request head.
    previous: String,
    buffer: BytesMut,
    /// The trailers in canonical form, once the last chunk has passed.
    trailers: Option<String>,
}

impl ChunkSigner {
    /// Continues the chain that starts at the signature in `headers`.
    pub(in crate::credentials) fn new(headers: &HeaderMap, keys: &AwsKeys) -> Option<Self> {
        let authorization = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
        let (credential, _) = authorization.rsplit_once(", SignedHeaders=")?;
        let scope = credential.strip_prefix("AWS4-HMAC-SHA256 Credential=")?.strip_prefix(&keys.id)?.get(1..)?;
        Some(Self {
            key: signing_key(keys, scope),
            context: format!("{}\n{scope}", headers.get(DATE)?.to_str().ok()?),
            previous: authorization.rsplit_once("Signature=")?.1.to_owned(),
            buffer: BytesMut::new(),
            trailers: None,
        })
    }

    /// Consumes body bytes and returns the chunks that they complete, or `None` if the framing is invalid.
    pub fn push(&mut self, bytes: &[u8]) -> Option<Bytes> {
        self.buffer.extend_from_slice(bytes);
        let mut signed = 0;
        while let length @ 1.. = self.sign_next(signed)? {
            signed += length;
        }
        Some(self.buffer.split_to(signed).freeze())
    }

    /// Signs the chunk or trailer line at `start`, and returns its length, or 0 if it is incomplete.
    fn sign_next(&mut self, start: usize) -> Option<usize> {
        let rest = &self.buffer[start..];
        let Some(end) = memchr::memchr(b'\n', &rest[..rest.len().min(MAX_TEXT)]) else {
            return (rest.len() < MAX_TEXT).then_some(0);
        };

        let line = std::str::from_utf8(&rest[..end]).ok()?.trim_end_matches('\r');
        let (algorithm, digests, length) = if let Some(trailers) = &mut self.trailers {
            let Some(signature) = line.strip_prefix("x-amz-trailer-signature:") else {
                if !line.is_empty() {
                    trailers.extend([line, "\n"]);
                }
                return (trailers.len() <= MAX_TEXT).then_some(end + 1);
            };
            if !is_hash(signature) {
                return None;
            }

            ("TRAILER", sha256_hex(trailers.as_bytes()), end + 1)
        } else {
            let (size, _) = line.split_once(";chunk-signature=").filter(|(_, signature)| is_hash(signature))?;
            let size = usize::from_str_radix(size, 16).ok().filter(|size| *size <= MAX_CHUNK)?;
            let length = end + 1 + if size == 0 { 0 } else { size + 2 };
            let Some(chunk) = rest.get(end + 1..length) else { return Some(0) };
            self.trailers = (size == 0).then(String::new);
            ("PAYLOAD", format!("{}\n{}", sha256_hex(b""), sha256_hex(&chunk[..size])), length)
        };

        let line_end = start + line.len();
        let text = format!("AWS4-HMAC-SHA256-{algorithm}\n{}\n{}\n{digests}", self.context, self.previous);
        self.previous = hex::encode(&*hmac_sha256(&self.key, &text));
        self.buffer[line_end - self.previous.len()..line_end].copy_from_slice(self.previous.as_bytes());
        Some(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::credentials::Credential;

    /// Creates the signer of the examples in the S3 API reference.
    fn signer(seed: &str) -> ChunkSigner {
        let keys = br#"{"access_key_id": "AK", "secret_access_key": "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"}"#;
        let credential = Credential::parse("aws", keys).unwrap();
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential=AK/20130524/us-east-1/s3/aws4_request, SignedHeaders=host, Signature={seed}"
        );
        let headers = [(header::AUTHORIZATION, authorization.as_str()), (DATE, "20130524T000000Z")];
        let headers = headers.into_iter().map(|(name, value)| (name, value.parse().unwrap())).collect();
        ChunkSigner::new(&headers, credential.value.keys().unwrap()).unwrap()
    }

    fn body(signatures: &[&str]) -> String {
        let chunks = [65_536, 1024].into_iter().zip(signatures);
        let chunks =
            chunks.map(|(size, signature)| format!("{size:x};chunk-signature={signature}\r\n{}\r\n", "a".repeat(size)));
        let trailer = |signature| format!("x-amz-checksum-crc32c:sOO8/Q==\r\nx-amz-trailer-signature:{signature}\r\n");
        let trailer = signatures.get(3).map(trailer).unwrap_or_default();
        format!("{}0;chunk-signature={}\r\n{trailer}\r\n", chunks.collect::<String>(), signatures[2])
    }

    #[test]
    fn matches_aws_examples() {
        let plain = [
            "4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9",
            "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648",
            "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497",
            "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9",
        ];

        let with_trailer = [
            "106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e",
            "b474d8862b1487a5145d686f57f013e54db672cee1c953b3010fb58501ef5aa2",
            "1c1344b170168f8e65b41376b44b20fe354e373826ccbbe2c1d40a8cae51e5c7",
            "2ca2aba2005185cf7159c6277faf83795951dd77a3a99e6e65d5c9f85863f992",
            "d81f82fc3505edab99d459891051a732e8730629a2e4a59689829ca17fe2e435",
        ];

        let dummy = "0".repeat(64);
        for (chain, read_size) in [(&plain[..], 7), (&plain, 1 << 20), (&with_trailer, 7), (&with_trailer, 1 << 20)] {
            let mut signer = signer(chain[0]);
            let input = body(&vec![dummy.as_str(); chain.len() - 1]);
            let reads = input.as_bytes().chunks(read_size);
            let output: Vec<u8> = reads.flat_map(|read| signer.push(read).unwrap()).collect();
            assert!(output == body(&chain[1..]).as_bytes(), "{} signatures", chain.len());
        }
    }

    #[test]
    fn rejects_invalid_framing() {
        let dummy = "0".repeat(64);
        for input in [
            "5\r\nhello\r\n".to_owned(),
            "5;chunk-signature=short\r\n".to_owned(),
            format!("fffffff;chunk-signature={dummy}\r\n"),
            format!("0;chunk-signature={dummy}\r\nx-amz-trailer-signature:short\r\n"),
            format!("0;chunk-signature={dummy}\r\n{}", "a:b\r\n".repeat(2000)),
            "1".repeat(MAX_TEXT),
        ] {
            assert_eq!(signer(&dummy).push(input.as_bytes()), None, "{input:.90}");
        }
    }
}
