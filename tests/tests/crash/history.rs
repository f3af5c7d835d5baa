//! The events that clients and the function observed, in order.

use std::io::{BufWriter, Write};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Context, Result};
use serde_json::{Map, Value};

/// One line of a history; `docs/internals/crash-suite.md` describes its form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Event {
    /// Microseconds since the start of the scenario, on a monotonic clock.
    pub(super) at: u64,
    /// The observer: `client-3`, `function-17` (one connection of the function) or `nemesis`.
    pub(super) process: String,
    pub(super) kind: Kind,
    pub(super) call: Call,
    /// The client's id of the request, which is also the path that the function receives.
    pub(super) id: String,
    /// The gateway's id of the request (`SlimFaas-Element-Id`).
    pub(super) request_id: Option<String>,
    pub(super) try_number: Option<u32>,
    pub(super) status: Option<u16>,
    pub(super) note: Option<String>,
}

/// The four event types of Jepsen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The operation starts.
    Invoke,
    /// The operation took effect.
    Ok,
    /// The operation did not take effect, and never will.
    Fail,
    /// The outcome is unknown.
    Info,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    /// A client sends a request.
    Enqueue,
    /// The function receives the request.
    Deliver,
    /// A fault is injected: `note` names the fault, `id` the node.
    Disturb,
    /// All queues are seen empty.
    Drained,
}

impl Event {
    /// Creates an event; [`History::add`] sets its time.
    pub(super) fn new(process: &str, kind: Kind, call: Call, id: &str) -> Self {
        Self {
            at: 0,
            process: process.to_owned(),
            kind,
            call,
            id: id.to_owned(),
            request_id: None,
            try_number: None,
            status: None,
            note: None,
        }
    }

    pub(super) fn note(mut self, note: impl std::fmt::Display) -> Self {
        self.note = Some(note.to_string());
        self
    }

    fn to_json(&self) -> Value {
        let kind = match self.kind {
            Kind::Invoke => "invoke",
            Kind::Ok => "ok",
            Kind::Fail => "fail",
            Kind::Info => "info",
        };
        let call = match self.call {
            Call::Enqueue => "enqueue",
            Call::Deliver => "deliver",
            Call::Disturb => "disturb",
            Call::Drained => "drained",
        };
        let mut line = Map::new();
        let mut put = |name: &str, value: Value| line.insert(name.to_owned(), value);
        put("time_us", self.at.into());
        put("process", self.process.clone().into());
        put("type", kind.into());
        put("f", call.into());
        put("id", self.id.clone().into());
        self.request_id
            .clone()
            .and_then(|request_id| put("element", request_id.into()));
        self.try_number.and_then(|number| put("try", number.into()));
        self.status.and_then(|status| put("status", status.into()));
        self.note.clone().and_then(|note| put("note", note.into()));
        Value::Object(line)
    }
}

pub(super) struct History {
    began: Instant,
    events: Mutex<Vec<Event>>,
}

impl History {
    pub(super) fn new() -> Self {
        Self {
            began: Instant::now(),
            events: Mutex::default(),
        }
    }

    /// Records an event with its time. The clock is read under the lock, so lines are in order.
    pub(super) fn add(&self, mut event: Event) -> u64 {
        let mut events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        event.at = self.now();
        let at = event.at;
        events.push(event);
        at
    }

    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).expect("a scenario lasts minutes")
    }

    /// Counts the requests that were acknowledged with 202.
    pub(super) fn accepted(&self) -> usize {
        let events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        events
            .iter()
            .filter(|event| event.call == Call::Enqueue && event.kind == Kind::Ok)
            .count()
    }

    pub(super) fn events(&self) -> Vec<Event> {
        self.events
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

/// Writes the events as JSON lines.
pub(super) fn write(events: &[Event], file: &Path) -> Result<()> {
    let create =
        || std::fs::File::create(file).with_context(|| format!("cannot create {}", file.display()));
    let mut out = BufWriter::new(create()?);
    for event in events {
        writeln!(out, "{}", event.to_json())?;
    }
    out.flush().context("cannot write a history")
}
