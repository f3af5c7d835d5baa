//! The status URL of an asynchronous call. It is a capability: the id, which appears in logs,
//! grants nothing. Pure.

use std::fmt;

use crate::codec::record;
use crate::id::RequestId;

/// Path prefix of status URLs.
pub const STATUS_PREFIX: &str = "/async-calls/";

/// Length of a secret in a status URL, in hexadecimal digits.
const SECRET_DIGITS: usize = 32;

record! {
    /// The 128 random bits that authorize reading and cancelling one call.
    #[derive(Clone, Copy, Eq)]
    pub struct CallSecret {
        /// The bits, from a cryptographically secure generator.
        pub bytes: [u8; 16],
    }
}

impl PartialEq for CallSecret {
    /// Compares all bytes, so that the time does not tell how many are right.
    fn eq(&self, other: &Self) -> bool {
        let difference = u128::from_ne_bytes(self.bytes) ^ u128::from_ne_bytes(other.bytes);
        std::hint::black_box(difference) == 0
    }
}

impl fmt::Debug for CallSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}

/// Returns the path of a call's status: `/async-calls/{id}.{secret}`.
pub fn status_path(id: RequestId, secret: CallSecret) -> String {
    let secret = u128::from_be_bytes(secret.bytes);
    format!("{STATUS_PREFIX}{id}.{secret:0SECRET_DIGITS$x}")
}

/// Parses the last segment of [`status_path`].
pub fn parse_segment(segment: &str) -> Option<(RequestId, CallSecret)> {
    let (id, secret) = segment.split_once('.')?;
    if secret.len() != SECRET_DIGITS {
        return None;
    }

    let id = RequestId::parse(id)?;
    let bytes = u128::from_str_radix(secret, 16).ok()?.to_be_bytes();
    Some((id, CallSecret { bytes }))
}

/// Truncates a path before the secret of a status URL, for logs and traces. It also recognizes one
/// that a client has appended to a wrong base URL.
pub fn without_secret(path: &str) -> &str {
    let Some(start) = path.find(STATUS_PREFIX) else {
        return path;
    };
    match path[start..].find('.') {
        Some(dot) => &path[..start + dot],
        None => path,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_path_round_trips_and_is_logged_without_its_secret() {
        let id = RequestId::new(1, [2; 10]);
        let secret = CallSecret { bytes: [3; 16] };

        let path = status_path(id, secret);

        assert_eq!(
            parse_segment(&path[STATUS_PREFIX.len()..]),
            Some((id, secret))
        );
        assert_eq!(parse_segment(&id.to_string()), None);
        assert_eq!(
            without_secret(&format!("/base{path}/result")),
            format!("/base/async-calls/{id}")
        );
        assert_eq!(without_secret("/function/a/b.json"), "/function/a/b.json");
    }
}
