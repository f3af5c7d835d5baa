//! The topics of a binding: one name, or a pattern. Pure.

use regex_automata::nfa::thompson::{self, pikevm::PikeVM};
use regex_automata::util::syntax;

/// Maximum length of a topic's name in Kafka.
const NAME_LENGTH_MAX: usize = 249;

/// A partition of a topic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartitionId {
    pub(crate) topic: String,
    pub(crate) number: i32,
}

/// The meaning of a binding's `Topic`.
#[derive(Clone, Debug)]
pub(crate) enum Topics {
    Name(String),
    /// A regular expression, which begins with `^` as in librdkafka.
    Pattern(PikeVM),
}

impl Topics {
    /// Returns `None` if `text` is neither a legal name nor a pattern.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        if text.starts_with('^') {
            return parse_pattern(text).map(Self::Pattern);
        }

        let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if text.len() > NAME_LENGTH_MAX || !text.bytes().all(is_legal) {
            return None;
        }
        Some(Self::Name(text.to_owned()))
    }

    pub(crate) fn contains(&self, topic: &str) -> bool {
        match self {
            Self::Name(name) => name == topic,
            Self::Pattern(pattern) => pattern.is_match(&mut pattern.create_cache(), topic),
        }
    }

    /// Returns whether a topic can belong to both. Two patterns are assumed to have one in common.
    pub(crate) fn may_overlap(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Name(name), topics) | (topics, Self::Name(name)) => topics.contains(name),
            (Self::Pattern(_), Self::Pattern(_)) => true,
        }
    }
}

fn parse_pattern(text: &str) -> Option<PikeVM> {
    // librdkafka subscribes with POSIX expressions, in which `\d` and `(?i)` would silently mean
    // something else than they do for the lag.
    let has_class_escape = text
        .split('\\')
        .skip(1)
        .any(|rest| rest.starts_with(char::is_alphanumeric));
    if has_class_escape || text.contains("(?") {
        return None;
    }

    PikeVM::builder()
        .syntax(syntax::Config::new().unicode(false).utf8(false))
        .thompson(thompson::Config::new().utf8(false))
        .build(text)
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_names_and_patterns() {
        for (text, topic, expected) in [
            ("orders", "orders", Some(true)),
            ("orders", "orders-eu", Some(false)),
            ("^orders.*", "orders-eu", Some(true)),
            ("^orders.*", "old-orders", Some(false)),
            (r"^(a|b)\.[0-9]+$", "b.12", Some(true)),
            ("orders.*", "orders", None),
            ("a,b", "a", None),
            ("^orders(", "orders", None),
            (r"^orders\d", "orders1", None),
        ] {
            let found = Topics::parse(text).map(|topics| topics.contains(topic));
            assert_eq!(found, expected, "{text} and {topic}");
        }
    }
}
