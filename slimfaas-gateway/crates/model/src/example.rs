//! The request or connection that `slimfaas why` names as the use of a function. Gateways and node
//! agents describe it alike. No scaling decision depends on it.

use serde::{Deserialize, Serialize};

use crate::codec::{self, Codec, Reader, Writer, tagged};

/// Maximum length of the request and of the caller in a [`UseExample`].
pub const TEXT_BYTES_MAX: usize = 100;
/// Maximum length of a path segment or a program's name that is shown. A longer one may be a token,
/// as in a webhook's URL.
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
    /// The result of [`describe_call`]; empty for a connection whose request is not known.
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

    /// Returns the client's program for a GET or HEAD request, unless that is a browser.
    pub fn polling_program(&self) -> Option<&str> {
        let mut words = self.request.split(' ');
        let (Some("GET" | "HEAD"), Some(last)) = (words.next(), words.nth(1)) else {
            return None;
        };
        last.strip_prefix('(')?.strip_suffix(')')
    }

    /// Returns the path of a GET or HEAD request, if an owner can copy it to `SlimFaas/NoWake`. A
    /// client chooses the path, so it must have nothing that a shell or the annotation interprets.
    pub fn plain_path(&self) -> Option<&str> {
        let mut words = self.request.split(' ');
        let (Some("GET" | "HEAD"), Some(path)) = (words.next(), words.next()) else {
            return None;
        };

        let is_plain = |segment: &str| {
            let is_allowed = |char: char| char.is_ascii_alphanumeric() || "-._".contains(char);
            !matches!(segment, "" | "." | ".." | OMITTED) && segment.chars().all(is_allowed)
        };
        let mut segments = path.strip_prefix('/')?.split('/');
        segments.all(is_plain).then_some(path)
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

/// Like [`describe_request`], with the client's program unless that is a browser: `GET / (curl)`.
pub fn describe_call(method: &str, path: &str, user_agent: Option<&[u8]>) -> String {
    let request = describe_request(method, path);
    match user_agent.and_then(program_of) {
        Some(program) => format!("{request} ({program})"),
        None => request,
    }
}

/// Returns the first product of a `User-Agent` (RFC 9110, 10.1.5). All browsers begin with
/// `Mozilla`, as do the monitors and crawlers that name themselves after `compatible;`.
fn program_of(user_agent: &[u8]) -> Option<&str> {
    let text = str::from_utf8(user_agent).ok()?;
    let products = text
        .split_once("compatible;")
        .map_or(text, |(_, rest)| rest);

    let is_separator = |char: char| !char.is_ascii_alphanumeric() && !"-._".contains(char);
    let name = products.trim_start().split(is_separator).next()?;
    let is_telling = (1..=SEGMENT_BYTES_MAX).contains(&name.len()) && name != "Mozilla";
    is_telling.then_some(name)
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
            ("GET", "/socket.io", Some("/socket.io")),
            ("HEAD", "/api/poll", Some("/api/poll")),
            ("GET", "/ws/6ba7b810-9dad-11d1-80b4/a", None),
            ("GET", "/a/b,Path:/", None),
            ("GET", "/$(reboot)", None),
            ("GET", "/", None),
            ("POST", "/poll", None),
        ] {
            let request = describe_call(method, path, Some(b"curl/8.5.0"));
            let example = UseExample::new(UseState::Open, 0, &request, "");
            assert_eq!(example.plain_path(), expected, "{path}");
        }
    }

    #[test]
    fn names_a_program_but_no_browser() {
        for (user_agent, expected) in [
            ("Uptime-Kuma/2.0", "GET / (Uptime-Kuma)"),
            (
                "Mozilla/5.0+(compatible; UptimeRobot/2.0)",
                "GET / (UptimeRobot)",
            ),
            ("Mozilla/5.0 (X11; Linux x86_64) Firefox/140.0", "GET /"),
            ("6ba7b810-9dad-11d1-80b4-00c04fd430c8", "GET /"),
            ("$(reboot)", "GET /"),
        ] {
            assert_eq!(
                describe_call("GET", "/", Some(user_agent.as_bytes())),
                expected
            );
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
