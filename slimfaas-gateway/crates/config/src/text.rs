//! Splits, limits and quotes the text of options and annotations. Pure.

use std::collections::BTreeMap;

/// Maximum bytes of the values that are read for one function or job; Kubernetes allows 256 KiB.
const VALUE_BYTES_MAX: usize = 32 << 10;

/// Replaces the values beyond [`VALUE_BYTES_MAX`], and is reported like any invalid value.
pub(crate) const OVERSIZED: &str = "(too large: all annotations together may have 32 KiB)";

/// Characters of a value that are quoted in a message.
const EXCERPT_MAX: usize = 80;

/// Describes the input of [`names`].
pub(crate) const NAMES_SYNTAX: &str = "comma-separated names, or a JSON array of names";

/// Returns the entries of a comma-separated list.
pub(crate) fn entries(text: &str) -> impl Iterator<Item = &str> {
    text.split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
}

/// Parses a comma-separated list or a JSON array of strings.
pub(crate) fn names(text: &str) -> serde_json::Result<Vec<String>> {
    if text.trim_start().starts_with('[') {
        return serde_json::from_str(text);
    }
    Ok(entries(text).map(str::to_owned).collect())
}

/// Copies the known annotations, and replaces the largest values with [`OVERSIZED`] until the
/// others fit.
pub(crate) fn within_limit(
    annotations: &BTreeMap<String, String>,
    is_known: impl Fn(&str) -> bool,
) -> BTreeMap<String, String> {
    // Values that are already replaced come last, so that a second pass changes nothing.
    let mut by_size: Vec<_> = annotations
        .iter()
        .filter(|(key, _)| is_known(key))
        .collect();
    by_size.sort_by_key(|(_, text)| (*text == OVERSIZED, text.len()));

    let mut limited = BTreeMap::new();
    let mut total_bytes = 0;
    for (key, text) in by_size {
        total_bytes += text.len();
        let fits = total_bytes <= VALUE_BYTES_MAX;
        let value = if fits { text } else { OVERSIZED };
        limited.insert(key.clone(), value.to_owned());
    }
    limited
}

/// Returns the message about an invalid value.
pub(crate) fn invalid_message(found: &str, allowed: &str, fallback: &str) -> String {
    format!("found {found}; allowed: {allowed}; used instead: {fallback}")
}

/// Quotes user input for a message, truncated and escaped to one line.
pub(crate) fn quoted(text: &str) -> String {
    format!("{:?}", excerpt(text))
}

/// Truncates user input for a message.
pub(crate) fn excerpt(text: &str) -> String {
    match text.char_indices().nth(EXCERPT_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}
