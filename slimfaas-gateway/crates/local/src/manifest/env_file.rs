//! Parses `KEY=value` files like `docker compose --env-file`.

use std::collections::BTreeMap;

use slimfaas_model::problem::Problem;

#[derive(Debug, thiserror::Error)]
enum EnvLineError {
    #[error("not a line of the form NAME=value")]
    NoAssignment,
    #[error("{0}: the quote is not closed")]
    OpenQuote(String),
}

/// Returns the variables and problems of a file. Messages omit the text of invalid lines, which may
/// be a secret.
pub(super) fn parse(source: &str, file: &str) -> (BTreeMap<String, String>, Vec<Problem>) {
    let mut variables = BTreeMap::new();
    let mut problems = Vec::new();
    for (line, number) in source.lines().zip(1..) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        match parse_line(line) {
            Ok((name, value)) => {
                variables.insert(name.to_owned(), value);
            }
            Err(error) => {
                problems.push(Problem::new(format!("{file}:{number}"), error.to_string()))
            }
        }
    }
    (variables, problems)
}

fn parse_line(line: &str) -> Result<(&str, String), EnvLineError> {
    let line = line.strip_prefix("export ").unwrap_or(line);
    let (name, value) = line.split_once('=').ok_or(EnvLineError::NoAssignment)?;
    let name = name.trim();
    if !is_name(name) {
        return Err(EnvLineError::NoAssignment);
    }

    let value = unquote(value.trim()).ok_or_else(|| EnvLineError::OpenQuote(name.to_owned()))?;
    Ok((name, value))
}

/// Removes quotes or a trailing comment; `None` if a quote is not closed.
fn unquote(value: &str) -> Option<String> {
    if let Some(rest) = value.strip_prefix('\'') {
        return rest.split_once('\'').map(|(inner, _)| inner.to_owned());
    }
    if let Some(rest) = value.strip_prefix('"') {
        return unescape_until_quote(rest);
    }

    let end = value.find(" #").unwrap_or(value.len());
    Some(value[..end].trim_end().to_owned())
}

fn unescape_until_quote(rest: &str) -> Option<String> {
    let mut inner = String::new();
    let mut chars = rest.chars();
    while let Some(c) = chars.next() {
        match c {
            '"' => return Some(inner),
            '\\' => match chars.next()? {
                'n' => inner.push('\n'),
                't' => inner.push('\t'),
                'r' => inner.push('\r'),
                other => inner.push(other),
            },
            c => inner.push(c),
        }
    }
    None
}

/// Returns whether shells accept the name for a variable.
pub(super) fn is_name(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_values_like_compose() {
        #[track_caller]
        fn check(source: &str, expected: Option<&str>) {
            let (variables, problems) = parse(source, "x.env");
            assert_eq!(variables.get("A").map(String::as_str), expected, "{source}");
            assert_eq!(problems, [], "{source}");
        }

        check("A=1", Some("1"));
        check("export A = x y ", Some("x y"));
        check("A=x # comment", Some("x"));
        check("A=x#y", Some("x#y"));
        check("A='x # y'", Some("x # y"));
        check(r#"A="a\n\"b\"""#, Some("a\n\"b\""));
        check("A=", Some(""));
        check("A=b=c", Some("b=c"));
        check("# A=1\n\n", None);
        check("A=1\r\nB=2\r\n", Some("1"));
        check("A=1\nA=2", Some("2"));
    }

    #[test]
    fn messages_omit_the_text_of_invalid_lines() {
        #[track_caller]
        fn check(source: &str, expected: &str) {
            let (_, problems) = parse(source, "x.env");
            assert_eq!(
                problems.iter().map(ToString::to_string).collect::<Vec<_>>(),
                [expected]
            );
        }

        check("A=1\nsecret", "x.env:2: not a line of the form NAME=value");
        check("1A=secret", "x.env:1: not a line of the form NAME=value");
        check("A=\"secret", "x.env:1: A: the quote is not closed");
    }
}
