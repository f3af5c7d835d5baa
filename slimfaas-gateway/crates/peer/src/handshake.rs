//! The handshake of a connection.
//!
//! ```text
//! initiator → len:u16 noise(newest:u16 oldest:u16 name…)
//! responder → len:u16 noise(version:u16 newest:u16 oldest:u16)      version 0: none in common
//! initiator → a record, which shows that the first message was not replayed
//! ```
//!
//! A caller without the key gets no reply at all. The version covers the requests and the payloads
//! of all call kinds; it is negotiated inside the encrypted handshake, so a mismatch can be
//! reported to holders of the key.

use std::fmt;
use std::io;
use std::sync::Arc;

use slimfaas_platform::net::TcpStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::key::{Keys, PeerKey};
use crate::noise::{Handshake, NoiseSession};

/// The longest name of a pod.
pub(crate) const NAME_BYTES_MAX: usize = 253;

const FIRST_BYTES_MAX: usize = 48 + 4 + NAME_BYTES_MAX;
const SECOND_BYTES: usize = 48 + 6;

/// The protocol versions that a gateway speaks: more than one only during a rolling update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Versions {
    pub(crate) newest: u16,
    pub(crate) oldest: u16,
}

/// Version 1 had a multiplexing protocol of its own instead of HTTP/2.
pub(crate) const VERSIONS: Versions = Versions {
    newest: 2,
    oldest: 2,
};

impl Versions {
    /// The newest version that both speak.
    fn agree(self, other: Self) -> Option<u16> {
        let newest = self.newest.min(other.newest);
        (newest >= self.oldest.max(other.oldest)).then_some(newest)
    }

    fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.newest.to_be_bytes());
        out.extend_from_slice(&self.oldest.to_be_bytes());
    }

    fn read(bytes: [u8; 4]) -> Self {
        let [n0, n1, o0, o1] = bytes;
        Self {
            newest: u16::from_be_bytes([n0, n1]),
            oldest: u16::from_be_bytes([o0, o1]),
        }
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.newest == self.oldest {
            true => write!(f, "version {}", self.newest),
            false => write!(f, "versions {} to {}", self.oldest, self.newest),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("handshake timed out")]
    TimedOut,
    #[error("this gateway has no peer key; check SlimFaas__Peer__KeyFile")]
    NoKey,
    #[error("the peer does not accept this gateway's key; check that both have the same key file")]
    KeyRejected,
    #[error("the caller has no accepted key or is not a gateway")]
    Unauthenticated,
    #[error("the peer's reply is not authentic; check that no other process listens on this port")]
    NotAuthentic,
    #[error(
        "the peer speaks {theirs} and this gateway {ours} of the peer protocol; update the older one"
    )]
    Version { ours: Versions, theirs: Versions },
}

pub(crate) struct Negotiated {
    pub(crate) session: NoiseSession,
    pub(crate) key: PeerKey,
    /// The name that the caller claims; empty on its own side.
    pub(crate) caller: Arc<str>,
}

/// Performs the initiator's side of the handshake, up to the responder's message.
pub(crate) async fn initiate(
    stream: &mut TcpStream,
    key: &PeerKey,
    name: &str,
    ours: Versions,
) -> Result<Negotiated, HandshakeError> {
    let mut hello = Vec::with_capacity(4 + name.len());
    ours.write(&mut hello);
    hello.extend_from_slice(name.as_bytes());
    let (mut handshake, first) = Handshake::initiate(key.bytes(), &hello);
    send(stream, &first).await?;
    let second = receive(stream, SECOND_BYTES)
        .await
        .map_err(|failed| match failed {
            // A peer that cannot decrypt the first message closes the connection without a reply.
            HandshakeError::Io(error) if is_close(&error) => HandshakeError::KeyRejected,
            other => other,
        })?;
    let answer = handshake
        .read(&second)
        .map_err(|_forged| HandshakeError::NotAuthentic)?;
    let answer: [u8; 6] = answer
        .try_into()
        .map_err(|_cut| HandshakeError::NotAuthentic)?;
    let [v0, v1, theirs @ ..] = answer;
    let (version, theirs) = (u16::from_be_bytes([v0, v1]), Versions::read(theirs));
    if version == 0 || ours.agree(theirs) != Some(version) {
        return Err(HandshakeError::Version { ours, theirs });
    }
    Ok(Negotiated {
        session: handshake.finish(),
        key: key.clone(),
        caller: "".into(),
    })
}

/// Performs the responder's side of the handshake. The initiator is authenticated only by its first
/// record.
pub(crate) async fn respond(
    stream: &mut TcpStream,
    keys: &Keys,
    ours: Versions,
) -> Result<Negotiated, HandshakeError> {
    let first = receive(stream, FIRST_BYTES_MAX).await?;
    let read = |key: &PeerKey| {
        Handshake::respond(key.bytes(), &first)
            .ok()
            .map(|(state, hello)| (key.clone(), state, hello))
    };
    let (key, mut handshake, hello) = keys
        .all()
        .iter()
        .find_map(read)
        .ok_or(HandshakeError::Unauthenticated)?;
    let (theirs, name) = hello
        .split_first_chunk()
        .ok_or(HandshakeError::Unauthenticated)?;
    let theirs = Versions::read(*theirs);
    let caller = std::str::from_utf8(name)
        .map_err(|_not_text| HandshakeError::Unauthenticated)?
        .into();
    let version = ours.agree(theirs);
    let mut welcome = version.unwrap_or(0).to_be_bytes().to_vec();
    ours.write(&mut welcome);
    let second = handshake.write(&welcome);
    send(stream, &second).await?;
    match version {
        Some(_) => Ok(Negotiated {
            session: handshake.finish(),
            key,
            caller,
        }),
        None => Err(HandshakeError::Version { ours, theirs }),
    }
}

fn is_close(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(
        error.kind(),
        UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe
    )
}

async fn send(stream: &mut TcpStream, message: &[u8]) -> Result<(), HandshakeError> {
    let mut framed = u16::try_from(message.len())
        .expect("handshake messages are short")
        .to_be_bytes()
        .to_vec();
    framed.extend_from_slice(message);
    Ok(stream.write_all(&framed).await?)
}

async fn receive(stream: &mut TcpStream, bytes_max: usize) -> Result<Vec<u8>, HandshakeError> {
    let len = usize::from(stream.read_u16().await?);
    if len > bytes_max {
        return Err(HandshakeError::Unauthenticated);
    }
    let mut message = vec![0; len];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agrees_on_the_newest_common_version() {
        let of = |(oldest, newest)| Versions { newest, oldest };
        for (one, other, expected) in [
            ((1, 1), (1, 1), Some(1)),
            ((1, 2), (1, 1), Some(1)),
            ((1, 3), (2, 5), Some(3)),
            ((1, 1), (2, 2), None),
            ((1, 2), (3, 4), None),
        ] {
            assert_eq!(of(one).agree(of(other)), expected, "{one:?} {other:?}");
            assert_eq!(of(other).agree(of(one)), expected, "{other:?} {one:?}");
        }
        assert_eq!(
            (of((1, 1)).to_string(), of((1, 2)).to_string()),
            ("version 1".into(), "versions 1 to 2".into())
        );
    }
}
