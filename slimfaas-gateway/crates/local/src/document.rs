//! Parses a YAML file into a tree whose nodes know their file and line, and collects the problems
//! of all files.
//!
//! Scalars keep their text (`1.10` stays `1.10`), since most of them become environment variables,
//! annotations and arguments.

use std::cell::RefCell;
use std::collections::BTreeMap;

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, ScanError, Span};
use slimfaas_model::problem::Problem;

/// Bounds the recursion over the tree; far deeper than the schema.
const DEPTH_MAX: usize = 32;
/// Maximum nodes per file, with aliases expanded: enough for thousands of functions, and a limit
/// for alias bombs.
const NODES_MAX: usize = 50_000;

/// The parser's anchor id of a node without an anchor.
const NO_ANCHOR: usize = 0;

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct YamlNode {
    pub(crate) at: SourcePosition,
    pub(crate) value: YamlValue,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SourcePosition {
    /// Index into the loaded files.
    pub(crate) file: usize,
    pub(crate) line: usize,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum YamlValue {
    Null,
    Text(Text),
    List(Vec<YamlNode>),
    Map(BTreeMap<String, YamlNode>),
    /// An invalid value that was already reported; readers silently use the default.
    Invalid,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Text {
    pub(crate) value: String,
    /// The text before the expansion of `${VAR}`. Only this form may appear in messages.
    pub(crate) written: String,
}

impl YamlNode {
    pub(crate) fn empty_map(at: SourcePosition) -> Self {
        Self {
            at,
            value: YamlValue::Map(BTreeMap::new()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct YamlError {
    /// Line number, starting at 1; 0 if unknown.
    pub(crate) line: usize,
    pub(crate) kind: YamlErrorKind,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum YamlErrorKind {
    #[error("not valid YAML: {0}")]
    Syntax(String),
    #[error("a second YAML document; use one document per file, and -f for overlays")]
    SecondDocument,
    #[error("nested deeper than {DEPTH_MAX} levels")]
    TooDeep,
    #[error("more than {NODES_MAX} values (aliases count as what they stand for)")]
    TooLarge,
    #[error("an alias refers to its own ancestor")]
    RecursiveAlias,
    #[error("a key that is not text")]
    KeyNotText,
    #[error("duplicate key {key:?}, first on line {first_line}; keep one of them")]
    DuplicateKey { key: String, first_line: usize },
}

impl YamlErrorKind {
    fn at(self, line: usize) -> YamlError {
        YamlError { line, kind: self }
    }
}

impl From<ScanError> for YamlError {
    fn from(error: ScanError) -> Self {
        YamlErrorKind::Syntax(error.info().to_string()).at(error.marker().line())
    }
}

/// Parses the only document of `source`; an empty file is an empty map.
pub(crate) fn parse(source: &str, file: usize) -> Result<YamlNode, YamlError> {
    let events = Parser::new_from_str(source);
    let mut builder = Builder {
        events,
        file,
        anchors: BTreeMap::new(),
        nodes: 0,
        documents: 0,
    };

    let root = builder.next_node(0)?;
    // Reads the rest of the file, which must not contain another document.
    builder.next_node(0)?;
    Ok(root.unwrap_or_else(|| YamlNode::empty_map(SourcePosition { file, line: 1 })))
}

/// Builds nodes from the parser's events, by recursion of limited depth.
struct Builder<I> {
    events: I,
    file: usize,
    anchors: BTreeMap<usize, YamlNode>,
    nodes: usize,
    documents: usize,
}

impl<'a, I: Iterator<Item = Result<(Event<'a>, Span), ScanError>>> Builder<I> {
    /// Parses the next node, or returns `None` at the end of a collection or of the file.
    fn next_node(&mut self, depth: usize) -> Result<Option<YamlNode>, YamlError> {
        while let Some(event) = self.events.next() {
            let (event, span) = event?;
            let line = span.start.line();

            let (value, anchor) = match event {
                Event::DocumentStart(..) => {
                    self.start_document(line)?;
                    continue;
                }
                Event::SequenceStart(..) | Event::MappingStart(..) if depth >= DEPTH_MAX => {
                    return Err(YamlErrorKind::TooDeep.at(line));
                }
                Event::SequenceStart(_, anchor, _) => (self.list(depth + 1)?, anchor),
                Event::MappingStart(_, anchor, _) => (self.map(depth + 1)?, anchor),
                Event::Scalar(text, style, anchor, _tag) => (scalar(&text, style), anchor),
                Event::Alias(target) => (self.alias(target, line)?, NO_ANCHOR),
                Event::SequenceEnd | Event::MappingEnd => return Ok(None),
                _ => continue,
            };
            return self.finish_node(value, anchor, line).map(Some);
        }
        Ok(None)
    }

    fn start_document(&mut self, line: usize) -> Result<(), YamlError> {
        self.documents += 1;
        if self.documents > 1 {
            return Err(YamlErrorKind::SecondDocument.at(line));
        }
        Ok(())
    }

    /// Counts a node against the limit, and keeps a copy if aliases may refer to it.
    fn finish_node(
        &mut self,
        value: YamlValue,
        anchor: usize,
        line: usize,
    ) -> Result<YamlNode, YamlError> {
        self.nodes += 1;
        if self.nodes > NODES_MAX {
            return Err(YamlErrorKind::TooLarge.at(line));
        }

        let at = SourcePosition {
            file: self.file,
            line,
        };
        let node = YamlNode { at, value };
        if anchor != NO_ANCHOR {
            self.nodes += count(&node);
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn alias(&mut self, anchor: usize, line: usize) -> Result<YamlValue, YamlError> {
        // The parser rejects undefined anchors, so a missing node is still being built.
        let Some(node) = self.anchors.get(&anchor) else {
            return Err(YamlErrorKind::RecursiveAlias.at(line));
        };
        self.nodes += count(node);
        Ok(node.value.clone())
    }

    fn list(&mut self, depth: usize) -> Result<YamlValue, YamlError> {
        let mut items = Vec::new();
        while let Some(item) = self.next_node(depth)? {
            items.push(item);
        }
        Ok(YamlValue::List(items))
    }

    fn map(&mut self, depth: usize) -> Result<YamlValue, YamlError> {
        let mut entries: BTreeMap<String, YamlNode> = BTreeMap::new();
        while let Some(key_node) = self.next_node(depth)? {
            let at = key_node.at;
            let YamlValue::Text(Text { value: key, .. }) = key_node.value else {
                return Err(YamlErrorKind::KeyNotText.at(at.line));
            };
            if let Some(first) = entries.get(&key) {
                let first_line = first.at.line;
                return Err(YamlErrorKind::DuplicateKey { key, first_line }.at(at.line));
            }

            let Some(node) = self.next_node(depth)? else {
                break;
            };
            // Messages should point to the key, not to the block below it.
            entries.insert(key, YamlNode { at, ..node });
        }
        Ok(YamlValue::Map(entries))
    }
}

fn scalar(text: &str, style: ScalarStyle) -> YamlValue {
    if style == ScalarStyle::Plain && matches!(text, "" | "~" | "null" | "Null" | "NULL") {
        return YamlValue::Null;
    }
    YamlValue::Text(Text {
        value: text.to_owned(),
        written: text.to_owned(),
    })
}

fn count(node: &YamlNode) -> usize {
    match &node.value {
        YamlValue::List(nodes) => 1 + nodes.iter().map(count).sum::<usize>(),
        YamlValue::Map(entries) => 1 + entries.values().map(count).sum::<usize>(),
        YamlValue::Null | YamlValue::Text(_) | YamlValue::Invalid => 1,
    }
}

/// Collects the problems of all files. Readers continue after a problem, so that all of them are
/// reported at once.
pub(crate) struct ManifestReport {
    files: Vec<String>,
    problems: RefCell<Vec<Problem>>,
    warnings: RefCell<Vec<Problem>>,
}

impl ManifestReport {
    pub(crate) fn new(files: Vec<String>) -> Self {
        Self {
            files,
            problems: RefCell::default(),
            warnings: RefCell::default(),
        }
    }

    /// Records a problem that prevents the manifest from running.
    pub(crate) fn problem(&self, at: SourcePosition, path: &str, message: impl Into<String>) {
        self.problem_of(Problem::new(self.key(at, path), message));
    }

    /// Records a problem that has no position in the manifest.
    pub(crate) fn problem_of(&self, problem: Problem) {
        self.problems.borrow_mut().push(problem);
    }

    /// Records a warning: the manifest can run, but may not behave as expected.
    pub(crate) fn warning(&self, at: SourcePosition, path: &str, message: impl Into<String>) {
        self.warnings
            .borrow_mut()
            .push(Problem::new(self.key(at, path), message));
    }

    fn key(&self, at: SourcePosition, path: &str) -> String {
        let file = self.files.get(at.file).map_or("", String::as_str);
        let space = if path.is_empty() { "" } else { " " };
        format!("{file}:{}{space}{path}", at.line)
    }

    /// Returns the problems, or else `value` with the warnings.
    pub(crate) fn finish<T>(self, value: T) -> Result<(T, Vec<Problem>), Vec<Problem>> {
        let problems = self.problems.into_inner();
        if problems.is_empty() {
            Ok((value, self.warnings.into_inner()))
        } else {
            Err(problems)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tree in a short form that shows null, lists and maps.
    fn short(node: &YamlNode) -> String {
        match &node.value {
            YamlValue::Null => "null".into(),
            YamlValue::Invalid => "bad".into(),
            YamlValue::Text(text) => format!("{:?}", text.value),
            YamlValue::List(nodes) => format!(
                "[{}]",
                nodes.iter().map(short).collect::<Vec<_>>().join(",")
            ),
            YamlValue::Map(entries) => {
                let entries: Vec<String> = entries
                    .iter()
                    .map(|(key, node)| format!("{key}:{}", short(node)))
                    .collect();
                format!("{{{}}}", entries.join(","))
            }
        }
    }

    #[test]
    fn scalars_keep_their_text() {
        #[track_caller]
        fn check(source: &str, expected: &str) {
            assert_eq!(short(&parse(source, 0).unwrap()), expected, "{source}")
        }

        check("", "{}");
        check("a: 1.10", r#"{a:"1.10"}"#);
        check(
            "a: 0o17\nb: true\nc: '~'\nd: ~\ne:",
            r#"{a:"0o17",b:"true",c:"~",d:null,e:null}"#,
        );
        check("a: [x, 2]", r#"{a:["x","2"]}"#);
        check("a: &x {k: v}\nb: *x", r#"{a:{k:"v"},b:{k:"v"}}"#);
        check("12: x", r#"{12:"x"}"#);
    }

    #[test]
    fn errors_name_the_line() {
        #[track_caller]
        fn check(source: &str, line: usize, part: &str) {
            let error = parse(source, 0).unwrap_err();
            assert_eq!(error.line, line, "{source}: {error:?}");
            assert!(error.kind.to_string().contains(part), "{source}: {error:?}");
        }

        check("a: 1\nb: [", 2, "not valid YAML");
        check("a: 1\na: 2", 2, "duplicate key \"a\", first on line 1");
        check("a: 1\n---\nb: 2", 2, "second YAML document");
        check("? [x]\n: y", 1, "not text");
        check(
            &format!("{}{}", "[".repeat(100), "]".repeat(100)),
            1,
            "nested deeper",
        );
    }

    #[test]
    fn rejects_alias_bombs() {
        let mut source = String::from("a0: &a0 [x,x,x,x,x,x,x,x,x,x]\n");
        for level in 1..9 {
            let previous = format!("*a{}", level - 1);
            source.push_str(&format!(
                "a{level}: &a{level} [{}]\n",
                vec![previous; 10].join(",")
            ));
        }

        assert_eq!(parse(&source, 0).unwrap_err().kind, YamlErrorKind::TooLarge);
    }

    #[test]
    fn nodes_know_their_lines() {
        let node = parse("a: 1\nb:\n  c: 2\n", 3).unwrap();
        let YamlValue::Map(entries) = node.value else {
            panic!("a map")
        };
        assert_eq!(entries["a"].at, SourcePosition { file: 3, line: 1 });
        assert_eq!(entries["b"].at, SourcePosition { file: 3, line: 2 });
    }
}
