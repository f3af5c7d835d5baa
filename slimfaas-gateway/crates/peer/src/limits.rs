//! The limits of the peer port, with their reasons.

use std::time::Duration;

use crate::service::CallKind;

/// Maximum number of connections in each direction: two for each peer, and far more peers than
/// there are gateways.
pub(crate) const CONNECTIONS_MAX: usize = 128;

/// Unauthenticated connections. The oldest one is closed for a new one, so that a flood cannot keep
/// peers out by holding connections open. Those from the addresses of peers go last, since a flood
/// can replace all others within the milliseconds of a handshake.
pub(crate) const PENDING_MAX: usize = 32;

/// Concurrent calls on a connection, each way: a few for Raft, two hundred for body streams, and as
/// many again.
pub(crate) const CALLS_MAX: usize = 1024;

/// Calls whose request and reply are at most this large are limited by [`CALLS_MAX`] alone (32
/// MiB), and have a connection of their own, so that they never wait behind transfers.
const SMALL_BYTES: usize = 16 << 10;

/// Bytes of larger requests and their possible replies in flight on a connection, each way: a dozen
/// calls of 1 MiB saturate 10 Gbit/s at a latency of one millisecond.
pub(crate) const BULK_BYTES_MAX: usize = 16 << 20;

/// Timeout of connect and handshake. They take milliseconds within a cluster; the rest allows for
/// lost packets.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// Delays between connection attempts; calls fail immediately meanwhile.
pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(50);
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(1);

pub(crate) const PING_PERIOD: Duration = Duration::from_secs(2);

/// A connection is dead if a ping gets no reply for this long.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// Connections without calls are closed after once to twice this time.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(60);

/// Time for which a connection with a revoked key stays usable, so that the caller can reconnect.
pub(crate) const REVOKED_GRACE: Duration = Duration::from_secs(5);

/// Delay before reconnecting with the current key if the peer only had an older one.
pub(crate) const CURRENT_KEY_AFTER: Duration = Duration::from_secs(10);

/// The kernel's send and receive buffers (the latter counts double): a ping or a Raft entry waits
/// behind no more than these. 200 KiB per millisecond of latency are 200 MiB/s.
pub(crate) const UNSENT_BYTES: u32 = 128 << 10;
pub(crate) const UNREAD_BYTES: usize = 200 << 10;

/// The largest HTTP/2 frame. With its header and a few small frames it fills four TLS records.
pub(crate) const FRAME_BYTES_MAX: u32 = 63 << 10;

/// The bytes that a call takes of [`BULK_BYTES_MAX`]: none if it is small. Both ends count the
/// same.
pub(crate) fn bulk_bytes(kind: CallKind, request: usize) -> usize {
    let reply = kind.limits().reply;
    if request <= SMALL_BYTES && reply <= SMALL_BYTES {
        0
    } else {
        request + reply
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_call_fits_an_idle_connection() {
        for kind in CallKind::ALL {
            assert!(
                bulk_bytes(kind, kind.limits().request) <= BULK_BYTES_MAX,
                "{kind:?}"
            );
        }
    }

    #[test]
    fn small_calls_do_not_count_as_bulk() {
        assert_eq!(bulk_bytes(CallKind::Raft, SMALL_BYTES), 0);
        assert_eq!(
            bulk_bytes(CallKind::Raft, SMALL_BYTES + 1),
            2 * SMALL_BYTES + 1
        );
        assert_eq!(
            bulk_bytes(CallKind::BodyRead, 1),
            1 + CallKind::BodyRead.limits().reply
        );
    }
}
