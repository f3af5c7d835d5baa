//! The kinds of calls, the services that handle them, and the ways in which a call ends.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use slimfaas_model::codec::DecodeError;

/// The subject of a call. Its number is part of the wire format and is never reused.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::FromRepr, strum::IntoStaticStr,
)]
#[strum(serialize_all = "kebab-case")]
#[repr(u8)]
pub enum CallKind {
    /// The activity of the calling gateway's functions.
    Activity = 1,
    /// Raft messages and entries.
    Raft = 2,
    /// Parts of a snapshot, sent to the peer.
    Snapshot = 3,
    /// Parts of a request body, sent to the peer.
    BodyWrite = 4,
    /// Parts of a request body, read from the peer.
    BodyRead = 5,
    /// Transfers of permits of functions that have a concurrency limit.
    #[strum(serialize = "places")]
    Permits = 7,
    /// An operator's request to put a function to sleep, or its withdrawal.
    Sleep = 8,
    /// The pods that a scale-down is about to remove; the reply has the peer's calls on them.
    Cordon = 9,
    /// The workloads whose connections to others the calling gateway holds.
    Waits = 10,
    /// A query for what the peer has observed, for the dashboard and `slimfaas why`.
    Status = 11,
}

/// The size limits of one kind of call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PayloadLimits {
    /// Maximum size of a request, in bytes.
    pub request: usize,
    /// Maximum size of a reply, in bytes.
    pub reply: usize,
}

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// Size of the parts into which a snapshot or a body is split.
const PART_BYTES: usize = MIB;
/// Room for the fields that describe, request or acknowledge a part.
const METADATA_BYTES: usize = 4 * KIB;
const ACTIVITY_REPLY_BYTES: usize = 64;

impl CallKind {
    /// All kinds, in the order of their numbers.
    pub const ALL: [Self; 10] = [
        Self::Activity,
        Self::Raft,
        Self::Snapshot,
        Self::BodyWrite,
        Self::BodyRead,
        Self::Permits,
        Self::Sleep,
        Self::Cordon,
        Self::Waits,
        Self::Status,
    ];

    /// Returns the size limits. Transfers are split into calls of 1 MiB: large enough to make the
    /// overhead negligible, small enough for a dozen of them within the memory limit of a
    /// connection.
    pub fn limits(self) -> PayloadLimits {
        match self {
            // Fits the activity of about ten thousand functions; larger reports are split.
            Self::Activity => PayloadLimits {
                request: MIB,
                reply: ACTIVITY_REPLY_BYTES,
            },
            // Large, since one log entry batches every proposal that waited for a disk sync.
            Self::Raft => PayloadLimits {
                request: 8 * MIB,
                reply: 16 * KIB,
            },
            Self::Snapshot | Self::BodyWrite => PayloadLimits {
                request: PART_BYTES + METADATA_BYTES,
                reply: METADATA_BYTES,
            },
            Self::Sleep => PayloadLimits {
                request: METADATA_BYTES,
                reply: METADATA_BYTES,
            },
            // Fits the names of several thousand pods.
            Self::Cordon => PayloadLimits {
                request: 256 * KIB,
                reply: 256 * KIB,
            },
            // Fits 256 pairs of the longest names.
            Self::Waits => PayloadLimits {
                request: 256 * KIB,
                reply: METADATA_BYTES,
            },
            Self::BodyRead => PayloadLimits {
                request: METADATA_BYTES,
                reply: PART_BYTES + METADATA_BYTES,
            },
            // Fits the traffic of a few thousand busy functions.
            Self::Status => PayloadLimits {
                request: METADATA_BYTES,
                reply: 2 * MIB,
            },
            // Small: these calls wait for others to end, and must not delay transfers.
            Self::Permits => PayloadLimits {
                request: 16 * KIB,
                reply: 16 * KIB,
            },
        }
    }

    /// Returns the value of the metric label `kind`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    pub(crate) fn index(self) -> usize {
        Self::ALL
            .into_iter()
            .position(|kind| kind == self)
            .expect("every kind is listed")
    }
}

/// The pending reply of a [`PeerService`].
pub type ServiceFuture<'a> = BoxFuture<'a, Result<Bytes, ServiceError>>;

/// A handler for one [`CallKind`].
pub trait PeerService: Send + Sync + 'static {
    /// Handles one request. `from` is the name that the caller states; only its key is verified.
    ///
    /// Calls run concurrently and unordered. The future is dropped when the caller cancels, the
    /// deadline passes or the connection ends: work that must not stop half-way belongs in a task
    /// of its own.
    fn serve(&self, from: Arc<str>, request: Bytes) -> ServiceFuture<'_>;
}

/// A service's human-readable error; it is truncated to 512 bytes on the wire.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ServiceError(pub String);

impl From<DecodeError> for ServiceError {
    fn from(error: DecodeError) -> Self {
        Self(format!("the call {error}"))
    }
}

pub(crate) const ERROR_BYTES_MAX: usize = 512;

/// The failure of a call, classified by whether the peer may have processed it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// No service has seen the request: it can be retried, on this or another peer.
    #[error("not done: {0}")]
    NotDone(NotDone),
    /// The request was sent: it may have been processed, may still run, or may never have arrived.
    #[error("outcome unknown: {0}")]
    Unknown(Lost),
    /// The service ran and returned an error.
    #[error("failed on the peer: {0}")]
    Failed(ServiceError),
}

/// The reason why a request reached no service.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotDone {
    /// The request exceeds the [`PayloadLimits`] of its kind.
    #[error("payload too large for its kind")]
    TooLarge,
    /// The limit of outgoing connections is reached.
    #[error("too many connections to peers")]
    TooManyPeers,
    /// The deadline passed before the request was sent.
    #[error("timed out before the request was sent")]
    Deadline,
    /// The connection attempt or the handshake failed, for the given reason.
    #[error("peer unreachable: {0}")]
    Unreachable(Arc<str>),
    /// The connection was refused: the peer's host is up, but no process listens on the port.
    #[error("the peer is not running")]
    NotRunning,
    /// This gateway is draining.
    #[error("this gateway is shutting down")]
    Closing,
    /// The peer has reached its limit of calls or bytes in flight.
    #[error("the peer is overloaded")]
    Busy,
    /// The peer has no service for this kind of call.
    #[error("the peer has no such service; check that both run the same version")]
    NoService,
}

/// The reason why a sent request got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Lost {
    /// The deadline passed.
    #[error("timed out")]
    Deadline,
    /// The connection was lost.
    #[error("connection lost")]
    Disconnected,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_round_trip() {
        for kind in CallKind::ALL {
            assert_eq!(CallKind::from_repr(kind as u8), Some(kind));
            assert_eq!(CallKind::ALL[kind.index()], kind);
        }

        assert_eq!(CallKind::from_repr(0), None);
        assert_eq!(CallKind::from_repr(12), None);
    }
}
