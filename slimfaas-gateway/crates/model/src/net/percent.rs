//! Percent-encoding (RFC 3986, section 2.1), and query parameters. Pure.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

/// Encodes everything but printable ASCII without `"` and `%`, as CloudEvents do in headers.
pub fn encode(bytes: &[u8]) -> String {
    const ENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');
    percent_encode(bytes, ENCODED).to_string()
}

/// Decodes `text`. Returns `None` if an escape is invalid or the result is not UTF-8.
pub fn decode(text: &str) -> Option<String> {
    let decoded = percent_decode_str(text).decode_utf8().ok()?;

    // The library keeps an invalid escape as it is, and a valid one shortens the text by two bytes.
    let escapes = text.matches('%').count();
    if decoded.len() + 2 * escapes != text.len() {
        return None;
    }
    Some(decoded.into_owned())
}

/// Returns the first value of a query parameter, decoded. A parameter without `=` has an empty
/// value.
pub fn parameter<'a>(query: Option<&'a str>, name: &str) -> Option<Cow<'a, str>> {
    let (_, value) = form_urlencoded::parse(query?.as_bytes()).find(|(key, _)| key == name)?;
    Some(value)
}

/// Returns whether a query has the flag `name`: alone, or with the value `true` or `1`.
pub fn has_flag(query: Option<&str>, name: &str) -> bool {
    parameter(query, name).is_some_and(|value| matches!(&*value, "" | "true" | "1"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_survives_encoding() {
        for (text, expected) in [
            ("a b", "a%20b"),
            ("100% \"é\"", "100%25%20%22%C3%A9%22"),
            ("com.example/x", "com.example/x"),
        ] {
            assert_eq!(encode(text.as_bytes()), expected);
            assert_eq!(decode(expected).as_deref(), Some(text));
        }
        for invalid in ["%", "a%2", "%zz", "%%41", "%ff", "%+1"] {
            assert_eq!(decode(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn reads_query_parameters() {
        let query = Some("ab=1&a=x%2Cy+z&a=2&on&off=false");

        assert_eq!(parameter(query, "a").as_deref(), Some("x,y z"));
        assert_eq!(parameter(query, "b"), None);

        assert!(has_flag(query, "on"));
        assert!(has_flag(query, "ab"));
        assert!(!has_flag(query, "off"));
        assert!(!has_flag(query, "absent"));
    }
}
