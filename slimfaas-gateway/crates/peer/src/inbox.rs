//! Reassembles messages from their parts. Pure. Callers check the announced size before [`PeerInbox::begin`].

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use crate::frame::{MessageHead, ProtocolError};

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct WholeMessage {
    pub(crate) id: u32,
    pub(crate) head: MessageHead,
    pub(crate) payload: Bytes,
}

#[derive(Debug, Default)]
pub(crate) struct PeerInbox {
    partial: BTreeMap<u32, (MessageHead, BytesMut)>,
}

impl PeerInbox {
    /// Adds the first part of an admitted message; returns the message if it is complete.
    pub(crate) fn begin(
        &mut self,
        id: u32,
        head: MessageHead,
        data: &[u8],
    ) -> Result<Option<WholeMessage>, ProtocolError> {
        let total = head.total as usize;
        if data.len() > total {
            return Err(ProtocolError::TooLong);
        }
        if data.len() == total {
            return Ok(Some(WholeMessage { id, head, payload: Bytes::copy_from_slice(data) }));
        }
        if data.is_empty() {
            return Err(ProtocolError::EmptyPart);
        }
        // Untouched pages cost no memory, and growing would copy.
        let mut payload = BytesMut::with_capacity(total);
        payload.extend_from_slice(data);
        if self.partial.insert(id, (head, payload)).is_some() {
            return Err(ProtocolError::Repeated(id));
        }
        Ok(None)
    }

    /// Adds a further part; ignores it if the message was not admitted or was withdrawn.
    pub(crate) fn more(&mut self, id: u32, data: &[u8]) -> Result<Option<WholeMessage>, ProtocolError> {
        if data.is_empty() {
            return Err(ProtocolError::EmptyPart);
        }
        let Some((head, payload)) = self.partial.get_mut(&id) else { return Ok(None) };
        let total = head.total as usize;
        if payload.len() + data.len() > total {
            return Err(ProtocolError::TooLong);
        }
        payload.extend_from_slice(data);
        if payload.len() < total {
            return Ok(None);
        }
        let ended = self.partial.remove(&id);
        Ok(ended.map(|(head, payload)| WholeMessage { id, head, payload: payload.freeze() }))
    }

    /// Drops an incomplete message; true if there was one.
    pub(crate) fn withdraw(&mut self, id: u32) -> bool {
        self.partial.remove(&id).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(total: u32) -> MessageHead {
        MessageHead { code: 1, millis: 0, total }
    }

    #[test]
    fn reassembles_messages() {
        let mut inbox = PeerInbox::default();
        assert_eq!(inbox.begin(1, head(4), b"ab"), Ok(None));
        let other = WholeMessage { id: 2, head: head(0), payload: Bytes::new() };
        assert_eq!(inbox.begin(2, head(0), b""), Ok(Some(other)));
        assert_eq!(inbox.more(1, b"c"), Ok(None));
        let whole = WholeMessage { id: 1, head: head(4), payload: Bytes::from_static(b"abcd") };
        assert_eq!(inbox.more(1, b"d"), Ok(Some(whole)));
        assert!(!inbox.withdraw(1));
    }

    #[test]
    fn rejects_messages_longer_than_announced() {
        let mut inbox = PeerInbox::default();
        assert_eq!(inbox.begin(1, head(1), b"ab"), Err(ProtocolError::TooLong));
        assert_eq!(inbox.begin(1, head(3), b"ab"), Ok(None));
        assert_eq!(inbox.more(1, b"cd"), Err(ProtocolError::TooLong));
        assert_eq!(inbox.more(1, b""), Err(ProtocolError::EmptyPart));
        assert_eq!(inbox.begin(1, head(3), b"ab"), Err(ProtocolError::Repeated(1)));
        assert_eq!(inbox.begin(2, head(3), b""), Err(ProtocolError::EmptyPart));
    }

    #[test]
    fn drops_parts_of_withdrawn_messages() {
        let mut inbox = PeerInbox::default();
        assert_eq!(inbox.begin(1, head(3), b"ab"), Ok(None));
        assert!(inbox.withdraw(1));
        assert!(!inbox.withdraw(1));
        assert_eq!(inbox.more(1, b"cde"), Ok(None));
    }
}
