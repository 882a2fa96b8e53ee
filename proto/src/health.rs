//! Messages of the standard gRPC health check, `grpc.health.v1.Health/Check`.

use prost::Message;

/// `ServingStatus.SERVING`.
const SERVING: i32 = 1;

#[derive(Clone, PartialEq, Eq, Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// Returns the body of a request for `service`: one uncompressed message, prefixed with its length.
pub fn request_body(service: &str) -> Vec<u8> {
    let message = HealthCheckRequest { service: service.to_owned() }.encode_to_vec();
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [&[0], &length.to_be_bytes()[..], &message].concat()
}

/// Returns `true` if `message` is an encoded `HealthCheckResponse` with status `SERVING`.
pub fn is_serving(message: &[u8]) -> bool {
    HealthCheckResponse::decode(message).is_ok_and(|response| response.status == SERVING)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_service_name() {
        assert_eq!(request_body(""), [0; 5]);
        assert_eq!(request_body("db"), b"\0\0\0\0\x04\x0a\x02db");
    }

    #[test]
    fn accepts_only_serving_status() {
        assert!(is_serving(&[8, 1]));
        // Unknown trailing fields are ignored.
        assert!(is_serving(&[8, 1, 18, 1, b'x']));
        for other in [&[][..], &[8, 0], &[8, 2], &[8, 3], &[8, 0x81, 0x80, 1], &[8], &[10, 1, 1], b"SERVING"] {
            assert!(!is_serving(other), "{other:?}");
        }
    }
}
