//! No path that some server reads as private is public to the gateway. The servers are modelled
//! here, apart from the gateway's code: they decode once or several times, and resolve dot segments
//! before or after.

use slimfaas_model::access::path::{PathPrefix, RequestPath};

/// The modelled servers percent-decode a path up to this many times.
const DECODINGS_MAX: usize = 3;

pub fn check(input: &[u8]) -> Option<()> {
    let text = str::from_utf8(input).ok()?;
    if !text.bytes().all(is_accepted_by_hyper) {
        return None;
    }

    let path = format!("/{text}");
    let mut reading = path.clone();
    for _ in 0..=DECODINGS_MAX {
        check_reading(&path, &resolve(&reading, &['/']));
        check_reading(&path, &resolve(&reading, &['/', '\\']));
        reading = decode_once(&reading);
    }
    Some(())
}

fn is_accepted_by_hyper(byte: u8) -> bool {
    byte.is_ascii_graphic() && !b"?#<>\"`{}^|".contains(&byte)
}

/// Compares the gateway's view of `path` with the segments that a server resolves it to.
fn check_reading(path: &str, resolved: &[String]) {
    let request = RequestPath::new(path);
    let first = resolved.first().map(String::as_str);

    if first.is_some_and(|name| name.to_ascii_lowercase().starts_with("admin")) {
        assert!(
            request.may_be_below(&PathPrefix::new("/admin")),
            "{path} is {resolved:?} to some server"
        );
    }
    if request.is_below(&PathPrefix::new("/public")) {
        assert_eq!(first, Some("public"), "{path}");
    }
}

fn resolve(path: &str, separators: &[char]) -> Vec<String> {
    let mut names = Vec::new();
    for segment in path.split(separators) {
        match segment.split(';').next().unwrap_or_default() {
            "" | "." => {}
            ".." => _ = names.pop(),
            name => names.push(name.to_owned()),
        }
    }
    names
}

/// Returns the ASCII character that is percent-encoded at the start of `text`.
fn leading_escape(text: &str) -> Option<u8> {
    let digits = text.strip_prefix('%')?.get(..2)?;
    u8::from_str_radix(digits, 16).ok().filter(u8::is_ascii)
}

/// Decodes percent-encoded ASCII characters, and keeps everything else.
fn decode_once(path: &str) -> String {
    let mut decoded = String::new();
    let mut rest = path;
    while let Some(first) = rest.chars().next() {
        match leading_escape(rest) {
            Some(byte) => {
                decoded.push(char::from(byte));
                rest = &rest[3..];
            }
            None => {
                decoded.push(first);
                rest = &rest[first.len_utf8()..];
            }
        }
    }
    decoded
}
