//! Path prefixes of visibility rules, and how a request's path is compared with them.
//!
//! Servers disagree on what `/a%2f..%2Fadmin` means, so there is no normal form. A private prefix
//! covers every path that any server could resolve below it; a public prefix only covers paths that
//! all servers resolve below it. A path with a `..` segment may be below every prefix and is
//! certainly below none.

use std::borrow::Cow;

use crate::net::percent;

/// The path of a visibility rule. `/admin` covers `/admin` and `/admin/x`. In a private rule it
/// also covers `/admin.json` and `/administrator`, as in SlimFaas (.NET), unless it is written with
/// a trailing slash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathPrefix {
    /// The prefix as written, without dot segments and trailing slashes; empty for `/`.
    text: String,
    /// The prefix, decoded and case-folded like [`RequestPath::names`].
    names: String,
    /// True if a slash follows the last segment, which must then match as a whole.
    has_trailing_slash: bool,
}

impl PathPrefix {
    /// Parses a prefix, with or without the leading slash. The empty prefix and `/` cover every
    /// path.
    pub fn new(text: &str) -> Self {
        let names = resolve(&String::from_utf8_lossy(&decode_repeatedly(text)));
        let has_trailing_slash = text.ends_with('/') && !names.is_empty();
        Self {
            text: resolve(text),
            names: fold_case(names),
            has_trailing_slash,
        }
    }
}

impl std::fmt::Display for PathPrefix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)?;
        if self.text.is_empty() || self.has_trailing_slash {
            f.write_str("/")?;
        }
        Ok(())
    }
}

/// A request's path, parsed once for all rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestPath<'a> {
    raw: &'a str,
    /// The path without the parts that some servers ignore, for case-insensitive comparison.
    /// `None`: servers could resolve it to any path.
    names: Option<Cow<'a, str>>,
}

impl<'a> RequestPath<'a> {
    /// The path `/`.
    pub const ROOT: Self = Self::plain("/");

    /// Parses a path that starts with a slash and has no query, in linear time.
    pub fn new(path: &'a str) -> Self {
        if is_plain(path) {
            Self::plain(path)
        } else {
            Self {
                raw: path,
                names: normalize(path).map(Cow::Owned),
            }
        }
    }

    /// Wraps a path for which [`is_plain`] holds, or a suffix of one, without parsing it.
    pub const fn plain(path: &'a str) -> Self {
        Self {
            raw: path,
            names: Some(Cow::Borrowed(path)),
        }
    }

    /// Returns the path as the client has sent it.
    pub const fn as_str(&self) -> &'a str {
        self.raw
    }

    /// Returns whether any server could resolve this path to one that starts with the text of
    /// `prefix`.
    pub fn may_be_below(&self, prefix: &PathPrefix) -> bool {
        let Some(names) = &self.names else {
            return true;
        };
        let Some((start, rest)) = names.as_bytes().split_at_checked(prefix.names.len()) else {
            return false;
        };
        if !start.eq_ignore_ascii_case(prefix.names.as_bytes()) {
            return false;
        }

        let ends_segment = matches!(rest, [] | [b'/', ..]);
        ends_segment || !prefix.has_trailing_slash
    }

    /// Returns whether every server resolves this path below the whole segments of `prefix`.
    pub fn is_below(&self, prefix: &PathPrefix) -> bool {
        let rest = self.raw.strip_prefix(&prefix.text);
        self.names.is_some() && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

/// Returns whether a server or a proxy could resolve `path` outside its first `root` segments.
/// Plain paths do not.
pub fn climbs_above(root: usize, path: &str) -> bool {
    let mut depth = 0;
    for segment in decode_repeatedly(path).split(|byte| *byte == b'/') {
        for (index, part) in segment.split(|byte| *byte == b'\\').enumerate() {
            match without_parameters(part) {
                b".." if depth <= root => return true,
                b".." => depth -= 1,
                b"" | b"." => {}
                // Some servers treat the whole segment as one name, so only its first part is
                // certain to descend.
                _name if index > 0 => {}
                _name => depth += 1,
            }
        }
    }
    false
}

/// Returns whether all servers resolve the path to what is written, except for upper and lower
/// case.
pub fn is_plain(path: &str) -> bool {
    let bytes = path.as_bytes();
    // Without early exits, so that the compiler can vectorize both loops.
    let has_special = bytes.iter().fold(false, |found, byte| {
        found | matches!(byte, b'%' | b'\\' | b';' | 0x80..)
    });
    let pairs = bytes.iter().zip(bytes.get(1..).unwrap_or_default());
    !pairs.fold(has_special, |found, pair| {
        found | matches!(pair, (b'/', b'/' | b'.'))
    })
}

/// Cuts a segment where some servers see the start of a parameter (`;`) or the end of the decoded
/// path.
fn without_parameters(segment: &[u8]) -> &[u8] {
    let mut parts = segment.split(|byte| matches!(byte, b';' | b'?' | b'#' | b'\0'));
    parts.next().unwrap_or_default()
}

/// Normalizes a path for comparison with private prefixes: decodes it, folds its case, and drops
/// empty segments and parameters. Returns `None` if servers could resolve the path in different
/// ways, in which case every private prefix covers it.
fn normalize(path: &str) -> Option<String> {
    // The strict decoder only validates: servers differ in how they treat invalid encodings.
    percent::decode(path)?;
    let decoded = decode_repeatedly(path);

    // Some servers take what follows two slashes for a host (RFC 3986, section 4.2).
    let may_name_host = matches!(*decoded, [_leading_slash, b'/' | b'\\', ..]);
    if may_name_host {
        return None;
    }

    let mut normalized = Vec::with_capacity(decoded.len());
    for segment in decoded.split(|byte| *byte == b'/') {
        // Servers differ in whether a backslash ends a `;` parameter.
        if segment.contains(&b';') && segment.contains(&b'\\') {
            return None;
        }

        // Some servers split at backslashes, which here also stand for encoded slashes.
        for part in segment.split(|byte| *byte == b'\\') {
            match without_parameters(part) {
                b".." => return None,
                b"" | b"." => {}
                name => {
                    normalized.push(b'/');
                    normalized.extend_from_slice(name);
                }
            }
        }
    }

    String::from_utf8(normalized).ok().map(fold_case)
}

/// Decodes until no percent-encoding is left, in one pass: `%252e` is a dot. An encoded slash
/// becomes a backslash: only some servers treat either as a separator. Tabs and line breaks are
/// dropped, as browsers and Node do.
fn decode_repeatedly(path: &str) -> Vec<u8> {
    let mut decoded = Vec::with_capacity(path.len());
    for byte in path.bytes() {
        decoded.push(byte);
        while let [.., b'%', high, low] = decoded[..]
            && let [Some(high), Some(low)] = [high, low].map(|digit| char::from(digit).to_digit(16))
        {
            decoded.truncate(decoded.len() - 3);
            match (high << 4 | low) as u8 {
                b'/' => decoded.push(b'\\'),
                b'\t' | b'\n' | b'\r' => {}
                byte => decoded.push(byte),
            }
        }
    }
    decoded
}

/// Returns a rule's path without empty and dot segments; empty for the root.
fn resolve(path: &str) -> String {
    let mut names = Vec::new();
    for name in path.split(['/', '\\']) {
        match name {
            "" | "." => {}
            ".." => {
                names.pop();
            }
            name => names.push(name),
        }
    }
    names.iter().flat_map(|name| ["/", name]).collect()
}

/// Folds the case of all but pure ASCII names, which are compared without case.
fn fold_case(names: String) -> String {
    // Upper case first: some letters share an upper case but not a lower case. Letter by letter,
    // because `str::to_lowercase` spells a sigma differently at the end of a prefix.
    if names.is_ascii() {
        names
    } else {
        names
            .to_uppercase()
            .chars()
            .flat_map(char::to_lowercase)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks whether any server, and whether every server, resolves `path` below `prefix`.
    #[track_caller]
    fn check(prefix: &str, path: &str, expected: (bool, bool)) {
        let prefix = PathPrefix::new(prefix);
        let path = RequestPath::new(path);

        assert_eq!(
            (path.may_be_below(&prefix), path.is_below(&prefix)),
            expected,
            "{prefix} {path:?}"
        );
    }

    const CERTAIN: (bool, bool) = (true, true);
    const POSSIBLE: (bool, bool) = (true, false);
    const NO: (bool, bool) = (false, false);

    #[test]
    fn a_prefix_covers_whole_segments() {
        check("/admin", "/admin", CERTAIN);
        check("/admin", "/admin/", CERTAIN);
        check("/admin/", "/admin/x", CERTAIN);
        check("admin", "/admin//x", CERTAIN);
        check("/a/b", "/a/b/caf%C3%A9", CERTAIN);
        check("/", "/", CERTAIN);
        check("/", "/anything%20else", CERTAIN);
        check("/admin", "/adm", NO);
        check("/admin", "/x/admin", NO);
        check("/a/b", "/a", NO);
    }

    #[test]
    fn a_longer_segment_is_possible_unless_the_prefix_ends_with_a_slash() {
        for path in [
            "/administrator",
            "/admin.json",
            "/ADMIN2/x",
            "/%61dmin-x",
            "/admin%20",
        ] {
            check("/admin", path, POSSIBLE);
            check("/admin/", path, NO);
        }
        check("/admin/", "/admin", CERTAIN);
        check("/aς", "/a%CF%82b", POSSIBLE);
    }

    #[test]
    fn a_path_that_only_some_servers_resolve_below_a_prefix_is_possible() {
        let paths = "/Admin/x /./admin /%61dmin /%2561dmin /%252561dmin /%2e/admin /admin%2fx \
                     /admin%5cx /admin\\x /admin;v=1 /admin%3bv=1 /;v=1/admin /.;/admin /admin%3f \
                     /admin%23 /admin%00.html /ad%09min";
        for path in paths.split(' ') {
            check("/admin", path, POSSIBLE);
        }
        check("/café", "/CAF%C3%89", POSSIBLE);
        check("/sesame", "/%C5%BFesame", POSSIBLE);
    }

    #[test]
    fn an_ambiguous_path_is_possibly_below_every_prefix() {
        let paths = "/a/../b /a/.. /a/%2e%2e/b /a/.%2E/b /a/%252e%252e/b /a%2f..%2fb /a%5c..%5cb \
                     /a\\..\\b /a/..;/b /a/..%3bx/b /a/..%00/b /a/.%09./b //a/b /%2fa/b /\\a/b \
                     /%5ca/b /%09/a/b /a;%2fb /a;\\b /a%3b%252fb /% /%4 /%zz /%ff \
                     /a/%c0%ae%c0%ae/b";
        for path in paths.split(' ') {
            check("/admin", path, POSSIBLE);
            check("/a", path, POSSIBLE);
        }
    }

    #[test]
    fn a_rule_may_be_written_encoded() {
        for rule in [
            "/caf%C3%A9",
            "/caf%c3%a9",
            "/café",
            "/x/../café",
            "./café/",
            "/x/%2e%2e/café",
        ] {
            check(rule, "/caf%C3%A9/x", (true, rule == "/caf%C3%A9"));
        }
        check("/100%", "/100%25", POSSIBLE);
    }

    #[test]
    fn a_path_climbs_if_any_server_resolves_it_above_the_root() {
        for (path, expected) in [
            ("/function/f/a/b", false),
            ("/function/f/a/../b", false),
            ("/function/f/a/b/../../c", false),
            ("/function/f/...", false),
            ("/function/f/a..b", false),
            ("/function/f/%252e", false),
            ("/function/f/..", true),
            ("/function/f/../g", true),
            ("/function/f/%2e%2e/g", true),
            ("/function/f/%252E%252e/g", true),
            ("/function/f/..%2fg", true),
            ("/function/f/..%5cg", true),
            ("/function/f/..\\g", true),
            ("/function/f/..;v=1/g", true),
            ("/function/f/%zz/%2e%2e/../g", true),
            ("/function/f/a/../../g", true),
            ("/function/f//../g", true),
            ("/function/f/./../g", true),
            ("/function/f/;a/../g", true),
            ("/function/f/a%2fb/../../g", true),
            ("/function/f/a\\b/../../g", true),
            ("/function/f/a%2f../../g", true),
            ("/async-function-callback/f/1/x%2f..%2f..%2f..%2fg", true),
        ] {
            assert_eq!(climbs_above(2, path), expected, "{path}");
        }
    }
}
