//! The order in which queued messages are packed into records. Pure.
//!
//! Messages that fit one part go first; longer ones share the rest round-robin. So a transfer delays a small call by
//! one record at most, and small calls cannot starve a transfer.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::frame::{BEGIN_BYTES, HEADER_BYTES, MessageHead, PeerFrame, RECORD_BYTES_MAX};

/// The size of a part: four fill a record, and the headers are a thousandth of it.
pub(crate) const PART_BYTES: usize = 16_000;

/// Bytes of a record that short messages may use while long ones wait.
const SHORT_SHARE: usize = RECORD_BYTES_MAX - PART_BYTES - HEADER_BYTES - BEGIN_BYTES;

#[derive(Debug)]
struct OutgoingMessage {
    id: u32,
    head: MessageHead,
    payload: Bytes,
    sent: Option<usize>,
}

/// Queued messages; the owner limits their number and size.
#[derive(Debug, Default)]
pub(crate) struct PeerOutbox {
    control: VecDeque<PeerFrame<'static>>,
    short: VecDeque<OutgoingMessage>,
    long: VecDeque<OutgoingMessage>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Withdrawn {
    Unsent,
    Begun,
    /// The message was sent completely, or never queued.
    Absent,
}

impl PeerOutbox {
    pub(crate) fn is_empty(&self) -> bool {
        self.control.is_empty() && self.short.is_empty() && self.long.is_empty()
    }

    /// Queues a message; the payload's length must fit 32 bits.
    pub(crate) fn push(&mut self, id: u32, code: u8, millis: u32, payload: Bytes) {
        let total = u32::try_from(payload.len()).expect("payloads are limited to a few MiB");
        let message = OutgoingMessage { id, head: MessageHead { code, millis, total }, payload, sent: None };
        let is_short = message.payload.len() <= PART_BYTES;
        let queue = if is_short { &mut self.short } else { &mut self.long };
        queue.push_back(message);
    }

    /// Queues a frame without payload ahead of everything else; duplicates are dropped.
    pub(crate) fn push_control(&mut self, frame: PeerFrame<'static>) {
        if !self.control.contains(&frame) {
            self.control.push_back(frame);
        }
    }

    /// Prepares for a new connection: drops messages that were partly sent.
    pub(crate) fn restart(&mut self) {
        self.control.clear();
        self.long.retain(|message| message.sent.is_none());
    }

    /// Returns whether the message is queued and nothing of it was sent.
    pub(crate) fn is_unsent(&self, id: u32) -> bool {
        self.short.iter().chain(&self.long).any(|message| message.id == id && message.sent.is_none())
    }

    pub(crate) fn withdraw(&mut self, id: u32) -> Withdrawn {
        for queue in [&mut self.short, &mut self.long] {
            let at = queue.iter().position(|message| message.id == id);
            if let Some(message) = at.and_then(|at| queue.remove(at)) {
                return if message.sent.is_some() { Withdrawn::Begun } else { Withdrawn::Unsent };
            }
        }
        Withdrawn::Absent
    }

    /// Returns whether some message was sent partly.
    pub(crate) fn has_partial_message(&self) -> bool {
        self.long.iter().any(|message| message.sent.is_some())
    }

    /// Fills a record as [`Self::fill`] does, without starting a message.
    pub(crate) fn fill_begun(&mut self, record: &mut Vec<u8>, ended: impl FnMut(u32)) {
        let unstarted: VecDeque<OutgoingMessage>;
        (unstarted, self.long) = std::mem::take(&mut self.long).into_iter().partition(|message| message.sent.is_none());
        let short = std::mem::take(&mut self.short);
        self.fill(record, ended);
        self.short = short;
        self.long.extend(unstarted);
    }

    /// Appends frames to an empty record; calls `ended` for each message whose last part is among them.
    pub(crate) fn fill(&mut self, record: &mut Vec<u8>, mut ended: impl FnMut(u32)) {
        while record.len() + HEADER_BYTES <= RECORD_BYTES_MAX
            && let Some(frame) = self.control.pop_front()
        {
            frame.write(record);
        }
        let limit = if self.long.is_empty() { RECORD_BYTES_MAX } else { SHORT_SHARE };
        let fits = |record: &Vec<u8>, message: &OutgoingMessage| {
            record.len() + HEADER_BYTES + BEGIN_BYTES + message.payload.len() <= limit
        };
        while let Some(message) = self.short.pop_front_if(|message| fits(record, message)) {
            PeerFrame::Begin { id: message.id, head: message.head, data: &message.payload }.write(record);
            ended(message.id);
        }
        while record.len() + HEADER_BYTES + BEGIN_BYTES < RECORD_BYTES_MAX
            && let Some(mut message) = self.long.pop_front()
        {
            if message.send_part(record) {
                ended(message.id);
            } else {
                self.long.push_back(message);
            }
        }
    }
}

impl OutgoingMessage {
    /// Writes the next part; true after the last.
    fn send_part(&mut self, record: &mut Vec<u8>) -> bool {
        let room = RECORD_BYTES_MAX - record.len() - HEADER_BYTES - BEGIN_BYTES;
        let from = self.sent.unwrap_or(0);
        let to = self.payload.len().min(from + room.min(PART_BYTES));
        let data = &self.payload[from..to];
        match self.sent {
            None => PeerFrame::Begin { id: self.id, head: self.head, data }.write(record),
            Some(_) => PeerFrame::More { id: self.id, data }.write(record),
        }
        self.sent = Some(to);
        to == self.payload.len()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::frame::Frames;
    use crate::inbox::PeerInbox;

    fn record(outbox: &mut PeerOutbox) -> (Vec<(u32, usize)>, Vec<u32>) {
        let (mut record, mut ended) = (Vec::new(), Vec::new());
        outbox.fill(&mut record, |id| ended.push(id));
        assert!(record.len() <= RECORD_BYTES_MAX);
        let parts = Frames(&record).map(|frame| match frame.unwrap() {
            PeerFrame::Begin { id, data, .. } | PeerFrame::More { id, data } => (id, data.len()),
            PeerFrame::Cancel { id } => (id, 0),
            PeerFrame::Ping | PeerFrame::Pong | PeerFrame::Leave => (0, 0),
        });
        (parts.collect(), ended)
    }

    #[test]
    fn small_calls_precede_and_interleave_with_transfers() {
        let mut outbox = PeerOutbox::default();
        outbox.push(1, 0, 0, Bytes::from(vec![1; 100_000]));
        outbox.push(2, 0, 0, Bytes::from(vec![2; 100_000]));
        outbox.push(3, 0, 0, Bytes::from_static(b"small"));
        outbox.push_control(PeerFrame::Ping);
        let (parts, ended) = record(&mut outbox);
        assert_eq!(ended, [3]);
        assert_eq!(parts[..6], [(0, 0), (3, 5), (1, PART_BYTES), (2, PART_BYTES), (1, PART_BYTES), (2, PART_BYTES)]);
        // Many small calls do not starve the transfers.
        for id in 10..100 {
            outbox.push(id, 0, 0, Bytes::from(vec![0; PART_BYTES]));
        }
        let (parts, _) = record(&mut outbox);
        assert!(parts.iter().any(|(id, _)| *id == 1 || *id == 2), "{parts:?}");
        assert!(parts.iter().any(|(id, _)| *id >= 10), "{parts:?}");
    }

    #[test]
    fn longest_short_message_fits_beside_a_long_one() {
        let mut outbox = PeerOutbox::default();
        outbox.push(1, 0, 0, Bytes::from(vec![1; PART_BYTES + 1]));
        outbox.push(2, 0, 0, Bytes::from(vec![2; PART_BYTES]));
        assert_eq!(record(&mut outbox), (vec![(2, PART_BYTES), (1, PART_BYTES), (1, 1)], vec![2, 1]));
        assert!(outbox.is_empty());
    }

    #[test]
    fn retiring_connection_only_finishes_started_messages() {
        let mut outbox = PeerOutbox::default();
        outbox.push(1, 0, 0, Bytes::from(vec![1; 100_000]));
        record(&mut outbox);
        outbox.push(2, 0, 0, Bytes::from(vec![2; 100_000]));
        outbox.push(3, 0, 0, Bytes::from_static(b"small"));
        assert!(outbox.has_partial_message());
        let (mut record, mut ended) = (Vec::new(), Vec::new());
        outbox.fill_begun(&mut record, |id| ended.push(id));
        assert_eq!(ended, [1]);
        assert!(!outbox.has_partial_message() && outbox.is_unsent(2) && outbox.is_unsent(3));
        record.clear();
        outbox.fill_begun(&mut record, |id| ended.push(id));
        assert!(record.is_empty());
    }

    #[test]
    fn withdraw_reports_how_much_was_sent() {
        let mut outbox = PeerOutbox::default();
        outbox.push(1, 0, 0, Bytes::from(vec![1; 200_000]));
        outbox.push(2, 0, 0, Bytes::from_static(b"gone"));
        record(&mut outbox);
        outbox.push(3, 0, 0, Bytes::new());
        assert_eq!(outbox.withdraw(1), Withdrawn::Begun);
        assert_eq!(outbox.withdraw(2), Withdrawn::Absent);
        assert_eq!(outbox.withdraw(3), Withdrawn::Unsent);
        assert!(outbox.is_empty());
    }

    proptest! {
        #[test]
        fn every_message_arrives_completely(sizes in proptest::collection::vec(
            prop_oneof![0..64_usize, 15_990..16_010_usize, 60_000..140_000_usize], 1..20)) {
            let mut outbox = PeerOutbox::default();
            for (id, size) in (0_u32..).zip(&sizes) {
                outbox.push(id, 5, 9, Bytes::from(vec![id as u8; *size]));
            }
            let (mut inbox, mut arrived) = (PeerInbox::default(), Vec::new());
            let mut records = 0;
            while !outbox.is_empty() {
                let mut record = Vec::new();
                outbox.fill(&mut record, |_| {});
                prop_assert!(!record.is_empty() && record.len() <= RECORD_BYTES_MAX);
                for frame in Frames(&record) {
                    let whole = match frame.unwrap() {
                        PeerFrame::Begin { id, head, data } => inbox.begin(id, head, data),
                        PeerFrame::More { id, data } => inbox.more(id, data),
                        other => panic!("{other:?}"),
                    };
                    arrived.extend(whole.unwrap());
                }
                records += 1;
            }
            let bytes: usize = sizes.iter().sum();
            prop_assert!(records <= 2 + bytes / 40_000, "{records} records for {bytes} bytes");
            arrived.sort_by_key(|whole| whole.id);
            prop_assert_eq!(arrived.len(), sizes.len());
            for (whole, size) in arrived.iter().zip(&sizes) {
                prop_assert_eq!(&whole.payload, &vec![whole.id as u8; *size]);
                prop_assert_eq!((whole.head.code, whole.head.millis), (5, 9));
            }
        }
    }
}
