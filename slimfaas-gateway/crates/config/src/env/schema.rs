//! The types with which options are declared.

use std::ops::RangeInclusive;
use std::time::Duration;

use self::OptionValue::{Bytes, Flag, Integer, List, Seconds, Text};
use super::draft::ConfigDraft;
use super::values::{self, OptionError};

pub(super) const MINUTE_MS: u64 = 60_000;
pub(super) const HOUR_MS: u64 = 60 * MINUTE_MS;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;

/// The definition of one environment option.
pub(super) struct EnvOption {
    /// The current name first, then older ones in order of precedence.
    pub(super) names: &'static [&'static str],
    /// Default in the option's own syntax; empty if the option is unset by default.
    pub(super) default: &'static str,
    pub(super) doc: &'static str,
    pub(super) value: OptionValue,
}

impl EnvOption {
    /// Returns the current name.
    pub(super) fn name(&self) -> &'static str {
        self.names[0]
    }
}

/// The type of an option, with a setter that stores the parsed value.
pub(super) enum OptionValue {
    Flag(fn(&mut ConfigDraft, bool)),
    Integer(RangeInclusive<u64>, fn(&mut ConfigDraft, u64)),
    /// A duration given in seconds. The range is in milliseconds.
    Seconds(RangeInclusive<u64>, fn(&mut ConfigDraft, Duration)),
    Bytes(RangeInclusive<u64>, fn(&mut ConfigDraft, u64)),
    /// Free text, with a description of the allowed values and a parser.
    Text(
        &'static str,
        fn(&mut ConfigDraft, &str) -> Result<(), OptionError>,
    ),
    /// A list, parsed like `Text`, that may also be given as `Name__0`, `Name__1`, ….
    List(
        &'static str,
        fn(&mut ConfigDraft, &str) -> Result<(), OptionError>,
    ),
}

impl OptionValue {
    pub(super) fn parse(&self, draft: &mut ConfigDraft, text: &str) -> Result<(), OptionError> {
        match self {
            // The default of options that are not set.
            _ if text.is_empty() => {}
            Flag(set) => set(draft, values::boolean(text)?),
            Integer(range, set) => set(draft, self.require(values::integer(text, range))?),
            Seconds(range, set) => set(draft, self.require(values::duration(text, range))?),
            Bytes(range, set) => set(draft, self.require(values::bytes(text, range))?),
            Text(_, set) | List(_, set) => set(draft, text)?,
        }
        Ok(())
    }

    fn require<T>(&self, parsed: Option<T>) -> Result<T, OptionError> {
        parsed.ok_or_else(|| OptionError::Allowed(self.allowed()))
    }

    /// Describes the allowed values.
    pub(super) fn allowed(&self) -> String {
        match self {
            Flag(_) => "`true`, `false`".to_owned(),
            Integer(range, _) => show_range(range, |number| number.to_string()),
            Seconds(range, _) => show_range(range, values::show_seconds) + " seconds",
            Bytes(range, _) => show_range(range, values::show_bytes),
            Text(allowed, _) | List(allowed, _) => (*allowed).to_owned(),
        }
    }
}

fn show_range(range: &RangeInclusive<u64>, show: fn(u64) -> String) -> String {
    format!("{} to {}", show(*range.start()), show(*range.end()))
}

/// Stores a parsed value.
pub(super) fn set<T>(field: &mut T, parsed: Result<T, OptionError>) -> Result<(), OptionError> {
    *field = parsed?;
    Ok(())
}
