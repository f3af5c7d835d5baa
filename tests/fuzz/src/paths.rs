//! No path that some server reads as private is public to the gateway. The servers are modelled
//! here, apart from the gateway's code: they decode once or several times, and resolve dot segments
//! before or after.

use slimfaas_model::path::{PathPrefix, RequestPath};

pub fn check(input: &[u8]) -> Option<()> {
    let text = str::from_utf8(input).ok()?;
    // The bytes that hyper accepts in a request's target.
    if !text
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && !b"?#<>\"`{}^|".contains(&byte))
    {
        return None;
    }
    let path = format!("/{text}");
    let request = RequestPath::new(&path);
    let (private, public) = (PathPrefix::new("/admin"), PathPrefix::new("/public"));
    let mut reading = path.clone();
    for _ in 0..4 {
        for resolved in [resolve(&reading, &['/']), resolve(&reading, &['/', '\\'])] {
            if resolved
                .first()
                .is_some_and(|name| name.to_ascii_lowercase().starts_with("admin"))
            {
                assert!(
                    request.may_be_below(&private),
                    "{path} is {resolved:?} to some server"
                );
            }
            if request.is_below(&public) {
                assert_eq!(
                    resolved.first().map(String::as_str),
                    Some("public"),
                    "{path}"
                );
            }
        }
        reading = decode_once(&reading);
    }
    Some(())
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

/// Leaves alone what is no encoding of an ASCII character.
fn decode_once(path: &str) -> String {
    let mut decoded = String::new();
    let mut rest = path;
    while let Some(first) = rest.chars().next() {
        let byte = rest
            .get(1..3)
            .filter(|_| first == '%')
            .and_then(|digits| u8::from_str_radix(digits, 16).ok());
        match byte.filter(u8::is_ascii) {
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
