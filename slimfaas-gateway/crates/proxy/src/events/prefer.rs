//! The response that a client prefers (`Prefer`, RFC 7240).

use std::time::Duration;

use http::{HeaderMap, HeaderName};

pub(crate) const PREFER: HeaderName = HeaderName::from_static("prefer");

/// The supported preferences; others are ignored, as the RFC requires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Preferences {
    /// `return=representation`: a report of all deliveries.
    pub(crate) representation: bool,
    /// `respond-async` (zero) or `wait=seconds`: the longest wait for deliveries, or for a result.
    pub wait: Option<Duration>,
}

impl Preferences {
    /// Parses all `Prefer` headers.
    pub fn of(headers: &HeaderMap) -> Self {
        let mut preferences = Self::default();
        let values = headers
            .get_all(PREFER)
            .iter()
            .filter_map(|value| value.to_str().ok());
        for preference in values.flat_map(|value| value.split(',')) {
            preferences.apply(preference);
        }
        preferences
    }

    /// Applies one preference of the form `name=value; parameters`.
    fn apply(&mut self, preference: &str) {
        let preference = preference.split(';').next().unwrap_or_default();
        let (name, value) = preference.split_once('=').unwrap_or((preference, ""));
        let value = value.trim().trim_matches('"');

        match name.trim().to_ascii_lowercase().as_str() {
            "return" => self.representation = value.eq_ignore_ascii_case("representation"),
            // `wait` takes precedence.
            "respond-async" if self.wait.is_none() => self.wait = Some(Duration::ZERO),
            "wait" => {
                if let Ok(seconds) = value.parse() {
                    self.wait = Some(Duration::from_secs(seconds));
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(values: &[&'static str], representation: bool, wait: Option<u64>) {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(PREFER, http::HeaderValue::from_static(value));
        }
        let expected = Preferences {
            representation,
            wait: wait.map(Duration::from_secs),
        };
        assert_eq!(Preferences::of(&headers), expected, "{values:?}");
    }

    #[test]
    fn preferences() {
        check(&[], false, None);
        check(&["return=representation"], true, None);
        check(
            &["Return=\"Representation\"; x=y , wait=10"],
            true,
            Some(10),
        );
        check(&["return=minimal"], false, None);
        check(&["respond-async", "return=representation"], true, Some(0));
        check(&["respond-async, wait=5"], false, Some(5));
        check(&["wait=5, respond-async"], false, Some(5));
        check(&["wait=soon"], false, None);
        check(&["handling=strict"], false, None);
    }
}
