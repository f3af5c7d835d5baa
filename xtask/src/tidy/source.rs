//! Extracts the words and paths of a Rust file, outside comments and literals. It reads tokens, so
//! it needs no build.

use std::iter::Peekable;

use proc_macro2::token_stream::IntoIter;
use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};

/// A word, `::`, or any other punctuation, with its line (counted from 1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Token {
    pub(crate) text: String,
    pub(crate) line: usize,
}

impl Token {
    fn new(text: impl ToString, line: usize) -> Self {
        Self {
            text: text.to_string(),
            line,
        }
    }
}

/// Returns the tokens outside `#[cfg(test)]` items: tests may import what the module itself may
/// not. Returns none if the text is not valid Rust, which the compiler reports.
pub(crate) fn production_tokens(text: &str) -> Vec<Token> {
    let mut tokens = Vec::new();
    flatten(text.parse().unwrap_or_default(), &mut tokens);
    tokens
}

/// Appends the words and punctuation of `stream` to `tokens`, including those in nested groups.
/// Literals are omitted, so that rules never match the text of strings.
fn flatten(stream: TokenStream, tokens: &mut Vec<Token>) {
    let mut trees = stream.into_iter().peekable();

    while let Some(tree) = trees.next() {
        let is_test_attribute = is_punct(Some(&tree), '#') && marks_test(trees.peek());
        if is_test_attribute {
            skip_item(&mut trees);
            continue;
        }

        let line = tree.span().start().line;
        match tree {
            TokenTree::Literal(_) => {}
            TokenTree::Ident(word) => tokens.push(Token::new(word, line)),
            // The lexer yields a path separator as two colons.
            TokenTree::Punct(punct) if punct.as_char() == ':' && is_punct(trees.peek(), ':') => {
                trees.next();
                tokens.push(Token::new("::", line));
            }
            TokenTree::Punct(punct) => tokens.push(Token::new(punct, line)),
            TokenTree::Group(group) => {
                let (open, close) = delimiters(&group);
                tokens.push(Token::new(open, line));
                flatten(group.stream(), tokens);
                tokens.push(Token::new(close, group.span_close().start().line));
            }
        }
    }
}

fn is_punct(tree: Option<&TokenTree>, expected: char) -> bool {
    matches!(tree, Some(TokenTree::Punct(punct)) if punct.as_char() == expected)
}

fn marks_test(tree: Option<&TokenTree>) -> bool {
    let Some(TokenTree::Group(attribute)) = tree else {
        return false;
    };
    attribute.stream().to_string().replace(' ', "") == "cfg(test)"
}

/// Skips an item up to its braces or its semicolon; the braces of `use a::{b};` are not the end.
fn skip_item(trees: &mut Peekable<IntoIter>) {
    while let Some(tree) = trees.next() {
        match tree {
            TokenTree::Punct(punct) if punct.as_char() == ';' => return,
            TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => {
                trees.next_if(|next| is_punct(Some(next), ';'));
                return;
            }
            _ => {}
        }
    }
}

fn delimiters(group: &Group) -> (&'static str, &'static str) {
    match group.delimiter() {
        Delimiter::Brace => ("{", "}"),
        Delimiter::Bracket => ("[", "]"),
        Delimiter::Parenthesis | Delimiter::None => ("(", ")"),
    }
}

/// A path as the code names it (`crate::table::view`), groups taken apart, with its line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamedPath {
    pub(crate) segments: Vec<String>,
    pub(crate) line: usize,
}

/// Every path of two segments or more, and every name that a `use` brings in.
pub(crate) fn paths(tokens: &[Token]) -> Vec<NamedPath> {
    let mut found = Vec::new();
    let mut at = 0;
    while at < tokens.len() {
        at = if tokens[at].text == "use" {
            read_tree(tokens, at + 1, &[], &mut found)
        } else if starts_path(tokens, at) {
            read_tree(tokens, at, &[], &mut found)
        } else {
            at + 1
        };
    }
    found
}

/// Returns whether the token at `at` is the first of several segments.
fn starts_path(tokens: &[Token], at: usize) -> bool {
    let is_continuation = at > 0 && matches!(&*tokens[at - 1].text, "::" | ".");
    let has_next_segment = tokens.get(at + 1).is_some_and(|next| next.text == "::");

    is_name(&tokens[at]) && has_next_segment && !is_continuation
}

/// Reads the path or `use` tree that starts at the index `start`, and appends its paths to `paths`,
/// each after `prefix`. Returns the index of the first token after it.
fn read_tree(
    tokens: &[Token],
    start: usize,
    prefix: &[String],
    paths: &mut Vec<NamedPath>,
) -> usize {
    let line = tokens.get(start).map_or(0, |token| token.line);
    let mut segments = prefix.to_vec();
    let mut index = start;
    let mut expects_segment = true;

    // Read `a::b::*`. A name that does not follow `::`, such as `as`, ends the path.
    while let Some(token) = tokens.get(index) {
        let is_separator_or_glob = matches!(&*token.text, "::" | "*");
        if expects_segment && is_name(token) {
            segments.push(token.text.clone());
        } else if !is_separator_or_glob {
            break;
        }
        expects_segment = token.text == "::";
        index += 1;
    }

    // `a::{b, c}` continues with a group, whereas `a::B {` opens a struct literal or a block.
    let is_at_brace = tokens.get(index).is_some_and(|token| token.text == "{");
    if expects_segment && is_at_brace {
        return read_group(tokens, index, &segments, paths);
    }

    if !segments.is_empty() {
        paths.push(NamedPath { segments, line });
    }
    index
}

fn read_group(
    tokens: &[Token],
    open: usize,
    prefix: &[String],
    found: &mut Vec<NamedPath>,
) -> usize {
    let mut at = open + 1;
    while let Some(token) = tokens.get(at) {
        match &*token.text {
            "}" => return at + 1,
            "," => at += 1,
            // A renamed import: `as` and the new name add nothing to the path.
            "as" => at += 2,
            _ => at = read_tree(tokens, at, prefix, found).max(at + 1),
        }
    }
    at
}

fn is_name(token: &Token) -> bool {
    token
        .text
        .starts_with(|char: char| char.is_alphabetic() || char == '_')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_paths(code: &str, expected: &[&str]) {
        let found = paths(&production_tokens(code));
        let found: Vec<String> = found.iter().map(|path| path.segments.join("::")).collect();
        assert_eq!(found, expected, "{code}");
    }

    #[test]
    fn paths_are_found_wherever_they_are_written() {
        check_paths("use crate::table::view;", &["crate::table::view"]);
        check_paths(
            "pub use crate::a::{b, c::d as e, f::*};",
            &["crate::a::b", "crate::a::c::d", "crate::a::f"],
        );
        check_paths(
            "use crate::{a::{b, c}, d};",
            &["crate::a::b", "crate::a::c", "crate::d"],
        );
        check_paths("use {crate::a, std::fmt};", &["crate::a", "std::fmt"]);
        check_paths("use crate::a as b;\nuse c;", &["crate::a", "c"]);
        check_paths(
            "fn f(x: &crate::a::B) -> c::D<e::F> {}",
            &["crate::a::B", "c::D", "e::F"],
        );
        check_paths(
            "let x = Vec::<crate::a::B>::new();",
            &["Vec", "crate::a::B"],
        );
        check_paths("x.await; self.y::<T>();", &[]);
        check_paths("use super::super::cluster;", &["super::super::cluster"]);
        check_paths("match x { crate::a::B => {} }", &["crate::a::B"]);
        check_paths("let x = crate::a::B { y: 1 };", &["crate::a::B"]);
        check_paths(
            "info!(crate::a::B, \"{}\", crate::c::D);",
            &["crate::a::B", "crate::c::D"],
        );
    }

    #[test]
    fn comments_literals_and_tests_name_nothing() {
        check_paths(
            "// use crate::a::b;\n/* /* crate::a */ crate::b */\n/// crate::c",
            &[],
        );
        check_paths(
            "let x = \"crate::a::b\"; let y = r#\"crate::a \" crate::b\"#; let z = '\"';",
            &[],
        );
        check_paths(
            "#[cfg(test)]\nmod tests { use crate::a::b; fn f() {} }\nuse crate::c::d;",
            &["crate::c::d"],
        );
        check_paths(
            "#[cfg(test)]\nmod tests;\nuse crate::c::d;",
            &["crate::c::d"],
        );
        check_paths(
            "#[cfg(test)]\nuse crate::a::{b};\nuse crate::c::d;",
            &["crate::c::d"],
        );
    }

    #[test]
    fn lines_are_those_of_the_file() {
        let found = paths(&production_tokens(
            "/* one\ntwo */\nconst X: &str = \"\n\";\nuse crate::a::b;",
        ));
        assert_eq!(
            found,
            [NamedPath {
                segments: vec!["crate".into(), "a".into(), "b".into()],
                line: 5
            }]
        );
    }
}
