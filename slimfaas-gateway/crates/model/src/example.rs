//! The request or connection that `slimfaas why` names as the use of a function. Gateways and node
//! agents describe it alike. No scaling decision depends on it.

use serde::{Deserialize, Serialize};

use crate::codec::{self, Codec, Reader, Writer, tagged};

/// Maximum length of the request and of the caller in a [`UseExample`].
pub const TEXT_BYTES_MAX: usize = 100;
/// Maximum length of a path segment that is shown. A longer one may be a token, as in a webhook's URL.
const SEGMENT_BYTES_MAX: usize = 16;
/// Replaces a longer segment.
const OMITTED: &str = "...";

tagged! {
    /// The state of a request or a connection.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    pub enum UseState {
        /// It counts until the inactivity timeout has passed.
        Ended = 0,
        /// It keeps that timeout from running.
        Open = 1,
    }
}

/// One request or connection that counts as use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UseExample {
    /// Whether it still lasts.
    pub state: UseState,
    /// Start of that state, in Unix milliseconds.
    pub at: u64,
    /// The result of [`describe_request`]; empty for a connection whose request is not known.
    pub request: String,
    /// The caller, usually as `namespace/workload`; empty if it is not known.
    pub caller: String,
}

impl UseExample {
    /// Keeps up to [`TEXT_BYTES_MAX`] printable ASCII characters of each text.
    pub fn new(state: UseState, at: u64, request: &str, caller: &str) -> Self {
        Self {
            state,
            at,
            request: printable(request, TEXT_BYTES_MAX),
            caller: printable(caller, TEXT_BYTES_MAX),
        }
    }

    /// Returns a key that is largest for the oldest open use, or else for the one that ended last.
    pub fn relevance(&self) -> (UseState, u64) {
        match self.state {
            UseState::Open => (self.state, u64::MAX - self.at),
            UseState::Ended => (self.state, self.at),
        }
    }

    /// Names the request and its caller, as in `GET /cart from shop/web`.
    pub fn client(&self) -> String {
        let request = match self.request.as_str() {
            "" => "a connection",
            request => request,
        };
        match self.caller.as_str() {
            "" => request.to_owned(),
            caller => format!("{request} from {caller}"),
        }
    }

    /// Replaces a caller of another namespace, for a reader who may know only `own_namespace`.
    pub fn hide_foreign_caller(&mut self, own_namespace: &str) {
        if let Some((namespace, _)) = self.caller.split_once('/')
            && namespace != own_namespace
        {
            "another namespace".clone_into(&mut self.caller);
        }
    }

    /// Returns the `Path:` of `SlimFaas/NoWake` that would select the request, unless that is `/`.
    /// A client chooses the path and an owner copies the result, so it ends before any punctuation
    /// that a shell or the annotation would interpret.
    pub fn no_wake_path(&self) -> Option<String> {
        let ("GET" | "HEAD", path) = self.request.split_once(" /")? else {
            return None;
        };

        let is_plain = |char: char| char.is_ascii_alphanumeric() || "-._".contains(char);
        let segments: Vec<_> = path
            .split('/')
            .take_while(|segment| !matches!(*segment, "" | "." | ".." | OMITTED))
            .take_while(|segment| segment.chars().all(is_plain))
            .collect();
        (!segments.is_empty()).then(|| format!("/{}", segments.join("/")))
    }
}

impl Codec for UseExample {
    fn write(&self, writer: &mut Writer) {
        (self.state, self.at).write(writer);
        writer.text(&self.request);
        writer.text(&self.caller);
    }

    fn read(reader: &mut Reader) -> codec::Result<Self> {
        let (state, at) = <(UseState, u64)>::read(reader)?;
        Ok(Self::new(state, at, &reader.text()?, &reader.text()?))
    }
}

/// Describes a request whose `path` has no query, without the segments that may be tokens.
pub fn describe_request(method: &str, path: &str) -> String {
    let segments = path.split('/').take(TEXT_BYTES_MAX).map(|segment| {
        if segment.len() > SEGMENT_BYTES_MAX {
            OMITTED
        } else {
            segment
        }
    });
    format!("{method} {}", Vec::from_iter(segments).join("/"))
}

pub(crate) fn printable(text: &str, bytes_max: usize) -> String {
    let printable = text.chars().filter(|char| matches!(char, ' '..='~'));
    printable.take(bytes_max).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_only_paths_that_are_safe_to_copy() {
        for (method, path, expected) in [
            ("GET", "/socket.io/", Some("/socket.io")),
            ("HEAD", "/api/poll", Some("/api/poll")),
            ("GET", "/ws/6ba7b810-9dad-11d1-80b4/a", Some("/ws")),
            ("GET", "/a/b,Path:/", Some("/a")),
            ("GET", "/$(reboot)", None),
            ("GET", "/", None),
            ("POST", "/poll", None),
        ] {
            let example = UseExample::new(UseState::Open, 0, &describe_request(method, path), "");
            assert_eq!(example.no_wake_path().as_deref(), expected, "{path}");
        }
    }

    #[test]
    fn texts_are_bounded_and_printable() {
        let text = "\x1bé/".repeat(1000);
        let example = UseExample::new(UseState::Open, 0, &text, &text);

        assert_eq!(example.request, "/".repeat(TEXT_BYTES_MAX));
        assert_eq!(example.caller, example.request);
    }
}
