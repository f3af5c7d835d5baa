//! Splits, limits and quotes the text of options and annotations. Pure.

use std::collections::BTreeMap;

/// Maximum bytes of the values that are read for one function or job; Kubernetes allows 256 KiB.
const VALUE_BYTES_MAX: usize = 32 << 10;

/// Replaces the values beyond [`VALUE_BYTES_MAX`], and is reported like any invalid value.
pub(crate) const OVERSIZED: &str = "(too large: all annotations together may have 32 KiB)";

/// Characters of a value that are quoted in a message.
const EXCERPT_MAX: usize = 80;

/// Replaces text that may be a secret.
const HIDDEN: &str = "***";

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

/// Quotes user input for a message: without the credentials of URLs, truncated, and escaped to one
/// line.
pub fn quoted(text: &str) -> String {
    format!("{:?}", excerpt(text))
}

/// Truncates user input for a message, and hides the credentials of URLs.
pub(crate) fn excerpt(text: &str) -> String {
    let text = without_query(&without_user_info(text));
    match text.char_indices().nth(EXCERPT_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// Hides `user:password@`. The text is invalid, so the password may contain any character, and a
/// list may have been split at a comma inside of it.
fn without_user_info(text: &str) -> String {
    let start = text.find("://").map_or(0, |scheme| scheme + "://".len());
    let (before, rest) = text.split_at(start);

    match rest.rfind('@') {
        // The `@` may be part of a query, whose remainder is secret too.
        Some(at) if rest[..at].contains(['?', '#']) => format!("{before}{HIDDEN}"),
        Some(at) if at > 0 => format!("{before}{HIDDEN}{}", &rest[at..]),
        _ if start > 0 && ends_inside_password(rest) => format!("{before}{HIDDEN}"),
        _ => text.to_owned(),
    }
}

/// Returns whether the part of a URL after its scheme is `name:text`, where the text is no port.
fn ends_inside_password(rest: &str) -> bool {
    let Some((host, port)) = rest.split_once(':') else {
        return false;
    };

    let is_port = port.bytes().all(|byte| byte.is_ascii_digit());
    !is_port && !host.starts_with('[') && !rest.contains(['/', '{', '"'])
}

/// Hides a query or a fragment, which may contain a token.
pub fn without_query(text: &str) -> String {
    let Some(start) = text.find(['?', '#']) else {
        return text.to_owned();
    };

    let (before, query) = text.split_at(start + 1);
    if before.contains("://") || query.contains('=') {
        format!("{before}{HIDDEN}")
    } else {
        text.to_owned()
    }
}

/// Describes why JSON does not have the expected shape. Unlike the error's own message, the
/// description quotes no value.
pub fn describe_json_error(error: &serde_json::Error) -> String {
    let message = error.to_string();
    let names_field = message.starts_with("missing field") || message.starts_with("unknown field");
    if !error.is_data() || names_field {
        return message;
    }

    // Serde puts the input first, and its expectation and the position last.
    match message.rsplit_once(", expected ") {
        Some((_, expected)) => format!("invalid value, expected {expected}"),
        None => "invalid value".to_owned(),
    }
}

/// Describes an invalid JSON document that may contain secrets, in place of a quotation.
pub(crate) fn describe_document(text: &str, error: &serde_json::Error) -> String {
    if text == OVERSIZED {
        return quoted(text);
    }
    format!("another text ({})", describe_json_error(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpts_hide_the_credentials_of_urls() {
        for (text, expected) in [
            ("https://me:hunter2@host/a", "https://***@host/a"),
            ("https://me:hun/t@r2@host", "https://***@host"),
            ("https://me:hun/t@r?2@host", "https://***"),
            ("https://host/?to=a@b.com&token=hunter2", "https://***"),
            ("/hook?to=a@b.com&token=hunter2", "***"),
            ("me:hunter2@host", "***@host"),
            ("https://me:hun", "https://***"),
            ("https://host/a?hunter2", "https://host/a?***"),
            ("/hook?token=hunter2", "/hook?***"),
            ("https://host#token=hunter2", "https://host#***"),
            ("https://host:8080", "https://host:8080"),
            ("http://[::1]:80", "http://[::1]:80"),
            ("@daily", "@daily"),
            ("0 4 ? * *", "0 4 ? * *"),
            ("Private:/admin", "Private:/admin"),
        ] {
            assert_eq!(excerpt(text), expected);
        }
    }

    #[test]
    fn json_errors_quote_no_value() {
        for (text, expected) in [
            (r#"["hunter2"]"#, "invalid value, expected u8 at line 1"),
            (r#"["a, expected hunter2"]"#, "invalid value, expected u8"),
            ("[4711]", "invalid value, expected u8"),
            ("[hunter2", "expected value at line 1"),
        ] {
            let error = serde_json::from_str::<Vec<u8>>(text).unwrap_err();
            let description = describe_json_error(&error);
            assert!(description.starts_with(expected), "{description}");
        }
    }
}
