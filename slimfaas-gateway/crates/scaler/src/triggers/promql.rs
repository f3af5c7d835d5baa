//! The subset of PromQL that triggers may use. Unsupported constructs are rejected by name.
//!
//! `min(a, b)` and `max(a, b)` are extensions from SlimFaas (.NET).

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt;
use std::time::Duration;

use regex_automata::nfa::thompson::pikevm::PikeVM;
use regex_automata::nfa::thompson::{NFA, WhichCaptures};
use regex_automata::util::syntax;

/// Numbers, selectors, operators, calls, parentheses and labels of one query. Bounds the recursion
/// and the work here and in `eval`.
const STEPS_MAX: usize = 128;
const QUERY_BYTES_MAX: usize = 4096;
/// Compiled size of all regular expressions of one query; a character needs about 32 bytes.
const REGEX_BYTES_MAX: usize = 64 << 10;
const RANGE_MAX: Duration = Duration::from_secs(24 * 3600);

const FUNCTIONS: &str = "rate, increase, max_over_time, min_over_time, avg_over_time, sum, min, max, avg, count, \
                         histogram_quantile";

/// Keywords that are not supported. `on` and `ignoring` look like functions.
const KEYWORDS: &[&str] = &[
    "offset",
    "and",
    "or",
    "unless",
    "on",
    "ignoring",
    "group_left",
    "group_right",
    "bool",
    "atan2",
];

/// A parsed query, and what it needs.
#[derive(Clone, Debug)]
pub struct Query {
    pub(super) root: Expression,
    /// Names of the metrics to scrape.
    pub metrics: BTreeSet<String>,
    /// The longest range. Instant selectors need the look-back time on top of it.
    pub range: Duration,
    /// Work that parsing took, in the units of `eval`.
    pub(super) work: usize,
}

#[derive(Clone, Debug)]
pub(super) enum Expression {
    Number(f64),
    Negate(Box<Self>),
    Binary {
        operator: Operator,
        left: Box<Self>,
        right: Box<Self>,
    },
    Selector(Selector),
    OverTime {
        function: RangeFunction,
        selector: Selector,
        range: Duration,
    },
    Aggregate {
        by: Aggregation,
        grouping: Grouping,
        of: Box<Self>,
    },
    /// `min(a, b)` and `max(a, b)`.
    Extreme {
        is_max: bool,
        of: Vec<Self>,
    },
    HistogramQuantile {
        quantile: Box<Self>,
        buckets: Box<Self>,
    },
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum RangeFunction {
    Rate,
    Increase,
    Max,
    Min,
    Average,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Aggregation {
    Sum,
    Min,
    Max,
    Average,
    Count,
}

/// The default, `by ()`, makes one group of all series.
#[derive(Clone, Debug, Default)]
pub(super) struct Grouping {
    pub(super) without: bool,
    pub(super) labels: Vec<String>,
}

#[derive(Clone, Debug)]
pub(super) struct Selector {
    pub(super) metric: String,
    pub(super) matchers: Vec<Matcher>,
}

#[derive(Clone, Debug)]
pub(super) struct Matcher {
    pub(super) label: String,
    is_negated: bool,
    pattern: Pattern,
}

#[derive(Clone, Debug)]
enum Pattern {
    Text(String),
    /// Unlike faster engines, this one has a known worst case and keeps no cache.
    Regex(PikeVM),
}

impl Matcher {
    /// Returns an upper bound on the work of testing `value`, in the units of `eval`.
    pub(super) fn work(&self, value: &str) -> usize {
        match &self.pattern {
            Pattern::Text(_) => 1,
            Pattern::Regex(regex) => (value.len() + 1) * (regex.get_nfa().memory_usage() / 8),
        }
    }

    /// Tests a label's value, which is empty if the series does not have the label.
    pub(super) fn matches(&self, value: &str) -> bool {
        let is_match = match &self.pattern {
            Pattern::Text(text) => text == value,
            Pattern::Regex(regex) => regex.is_match(&mut regex.create_cache(), value),
        };
        is_match != self.is_negated
    }
}

impl Expression {
    /// Returns whether the result is one number and not a set of series.
    fn is_number(&self) -> bool {
        match self {
            Self::Number(_) | Self::Extreme { .. } => true,
            Self::Negate(of) => of.is_number(),
            Self::Binary { left, right, .. } => left.is_number() && right.is_number(),
            _ => false,
        }
    }
}

/// The reason why a query was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryError {
    /// Position of the error in characters, counted from 1.
    pub column: usize,
    /// Description of the error.
    pub problem: String,
}

impl fmt::Display for QueryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "column {}: {}", self.column, self.problem)
    }
}

impl Error for QueryError {}

/// Replaces `${app}` and `${namespace}`, which the queries in the documentation of SlimFaas (.NET)
/// contain.
pub(crate) fn replace_placeholders(query: &str, function: &str, namespace: &str) -> String {
    query
        .replace("${app}", function)
        .replace("${namespace}", namespace)
}

/// Parses a query.
///
/// # Errors
/// Fails if the query is malformed, too long, or uses an unsupported construct.
pub fn parse(text: &str) -> Result<Query, QueryError> {
    let mut parser = Parser {
        text,
        at: 0,
        steps: 0,
        metrics: BTreeSet::new(),
        range: Duration::ZERO,
        regex_bytes: 0,
    };
    if text.len() > QUERY_BYTES_MAX {
        return Err(parser.error(format!(
            "the query is too long: allowed are {QUERY_BYTES_MAX} bytes"
        )));
    }
    let root = parser.expression(0)?;
    if parser.peek().is_some() {
        return Err(parser.unexpected("an operator"));
    }
    Ok(Query {
        root,
        metrics: parser.metrics,
        range: parser.range,
        work: 64 * text.len() + 8 * parser.regex_bytes,
    })
}

struct Parser<'a> {
    text: &'a str,
    /// Byte offset in `text`, always at a character boundary.
    at: usize,
    steps: usize,
    metrics: BTreeSet<String>,
    range: Duration,
    regex_bytes: usize,
}

type Parsed<T> = Result<T, QueryError>;

impl<'a> Parser<'a> {
    fn error_at(&self, at: usize, problem: impl Into<String>) -> QueryError {
        QueryError {
            column: self.text[..at].chars().count() + 1,
            problem: problem.into(),
        }
    }

    fn error(&self, problem: impl Into<String>) -> QueryError {
        self.error_at(self.at, problem)
    }

    /// Builds the error for an unexpected token, naming it if it is unsupported PromQL.
    fn unexpected(&mut self, expected: &str) -> QueryError {
        let Some(next) = self.peek() else {
            return self.error(format!("expected {expected}, found the end of the query"));
        };
        let at = self.at;
        let problem = match (next, self.word()) {
            ('@', _) => "the modifier `@` is not supported".to_owned(),
            ('%' | '^', _) => format!("the operator `{next}` is not supported"),
            ('=' | '!' | '<' | '>', _) => "comparisons are not supported".to_owned(),
            ('[', _) => {
                "a range is supported only after a selector in a call like rate(x[5m]); there are no subqueries"
                    .to_owned()
            }
            (_, word) if KEYWORDS.contains(&word) => format!("`{word}` is not supported"),
            _ => format!("expected {expected}, found `{next}`"),
        };
        self.error_at(at, problem)
    }

    fn step(&mut self) -> Parsed<()> {
        self.steps += 1;
        if self.steps > STEPS_MAX {
            let problem = format!(
                "the query is too long: allowed are {STEPS_MAX} values, operators, calls and labels"
            );
            return Err(self.error(problem));
        }
        Ok(())
    }

    /// Skips whitespace and returns the next character.
    fn peek(&mut self) -> Option<char> {
        self.at = self.text.len() - self.text[self.at..].trim_start().len();
        self.text[self.at..].chars().next()
    }

    fn take(&mut self, wanted: char) -> bool {
        let found = self.peek() == Some(wanted);
        if found {
            self.at += wanted.len_utf8();
        }
        found
    }

    fn expect(&mut self, wanted: char) -> Parsed<()> {
        if self.take(wanted) {
            Ok(())
        } else {
            Err(self.unexpected(&format!("`{wanted}`")))
        }
    }

    fn take_while(&mut self, is_part: impl Fn(char) -> bool) -> &'a str {
        let rest = &self.text[self.at..];
        let taken = &rest[..rest.find(|c| !is_part(c)).unwrap_or(rest.len())];
        self.at += taken.len();
        taken
    }

    /// The name that comes next, or nothing.
    fn word(&mut self) -> &'a str {
        match self.peek() {
            Some(first) if first.is_ascii_alphabetic() || matches!(first, '_' | ':') => {
                self.take_while(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | ':'))
            }
            _ => "",
        }
    }

    /// Parses operands, and operators with at least the given precedence.
    fn expression(&mut self, precedence: u8) -> Parsed<Expression> {
        let mut left = self.operand()?;
        loop {
            let (operator, own) = match self.peek() {
                Some('+') => (Operator::Add, 1),
                Some('-') => (Operator::Subtract, 1),
                Some('*') => (Operator::Multiply, 2),
                Some('/') => (Operator::Divide, 2),
                None | Some(')' | ',') => return Ok(left),
                Some(_) => return Err(self.unexpected("an operator")),
            };
            if own < precedence {
                return Ok(left);
            }
            self.step()?;
            self.at += 1;
            let right = self.expression(own + 1)?;
            left = Expression::Binary {
                operator,
                left: Box::new(left),
                right: Box::new(right),
            };
        }
    }

    fn operand(&mut self) -> Parsed<Expression> {
        self.step()?;
        match self.peek() {
            Some('-') => {
                self.at += 1;
                Ok(Expression::Negate(Box::new(self.operand()?)))
            }
            Some('+') => {
                self.at += 1;
                self.operand()
            }
            Some('(') => {
                self.at += 1;
                let inner = self.expression(0)?;
                self.expect(')')?;
                Ok(inner)
            }
            Some('0'..='9' | '.') => self.number(),
            Some('{') => Err(self.error("a selector needs the name of a metric before `{`")),
            _ => self.call_or_selector(),
        }
    }

    fn number(&mut self) -> Parsed<Expression> {
        let start = self.at;
        self.take_while(|c| c.is_ascii_digit() || c == '.');
        if self.text[self.at..].starts_with(['e', 'E']) {
            self.at += 1;
            if self.text[self.at..].starts_with(['+', '-']) {
                self.at += 1;
            }
            self.take_while(|c| c.is_ascii_digit());
        }
        let end = self.at;
        let rest = self.take_while(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.'));
        match self.text[start..end].parse() {
            Ok(number) if rest.is_empty() => Ok(Expression::Number(number)),
            _ => Err(self.error_at(
                start,
                format!("`{}` is not a decimal number", &self.text[start..self.at]),
            )),
        }
    }

    fn call_or_selector(&mut self) -> Parsed<Expression> {
        self.peek();
        let start = self.at;
        let name = self.word();
        if name.is_empty() {
            return Err(self.unexpected("a number, a selector or a function"));
        }
        if ["inf", "nan"].contains(&&*name.to_ascii_lowercase()) {
            return Err(self.error_at(start, format!("the number `{name}` is not supported")));
        }
        let aggregation = match name {
            "sum" => Some(Aggregation::Sum),
            "min" => Some(Aggregation::Min),
            "max" => Some(Aggregation::Max),
            "avg" => Some(Aggregation::Average),
            "count" => Some(Aggregation::Count),
            _ => None,
        };
        if let Some(by) = aggregation {
            let grouping = self.grouping()?;
            if grouping.is_some() || self.peek() == Some('(') {
                return self.aggregate(start, by, grouping);
            }
        }
        if self.peek() != Some('(') {
            let selector = self.selector(name)?;
            return Ok(Expression::Selector(selector));
        }
        let function = match name {
            "rate" => RangeFunction::Rate,
            "increase" => RangeFunction::Increase,
            "max_over_time" => RangeFunction::Max,
            "min_over_time" => RangeFunction::Min,
            "avg_over_time" => RangeFunction::Average,
            "histogram_quantile" => return self.histogram_quantile(),
            _ if KEYWORDS.contains(&name) => {
                return Err(self.error_at(start, format!("`{name}` is not supported")));
            }
            _ => {
                let problem =
                    format!("the function `{name}` is not supported; supported are {FUNCTIONS}");
                return Err(self.error_at(start, problem));
            }
        };
        self.over_time(function)
    }

    fn over_time(&mut self, function: RangeFunction) -> Parsed<Expression> {
        self.expect('(')?;
        let metric = self.word();
        if metric.is_empty() || self.peek() == Some('(') {
            return Err(self.error("expected a selector with a range, like x[5m]"));
        }
        let selector = self.selector(metric)?;
        if self.peek() != Some('[') {
            return Err(self.unexpected("a range, like [5m]"));
        }
        self.at += 1;
        let range = self.duration()?;
        if self.peek() == Some(':') {
            return Err(self.error("subqueries are not supported"));
        }
        self.expect(']')?;
        self.expect(')')?;
        self.range = self.range.max(range);
        Ok(Expression::OverTime {
            function,
            selector,
            range,
        })
    }

    fn histogram_quantile(&mut self) -> Parsed<Expression> {
        self.expect('(')?;
        let quantile = self.expression(0)?;
        if !quantile.is_number() {
            return Err(self.error("the first argument of histogram_quantile is a number"));
        }
        self.expect(',')?;
        let buckets = self.series("histogram_quantile")?;
        self.expect(')')?;
        Ok(Expression::HistogramQuantile {
            quantile: Box::new(quantile),
            buckets: Box::new(buckets),
        })
    }

    fn series(&mut self, function: &str) -> Parsed<Expression> {
        self.peek();
        let start = self.at;
        let of = self.expression(0)?;
        if of.is_number() {
            return Err(self.error_at(start, format!("{function} needs series, found a number")));
        }
        Ok(of)
    }

    fn aggregate(
        &mut self,
        start: usize,
        by: Aggregation,
        before: Option<Grouping>,
    ) -> Parsed<Expression> {
        self.expect('(')?;
        let mut of = vec![self.expression(0)?];
        while self.take(',') {
            of.push(self.expression(0)?);
        }
        self.expect(')')?;
        let after = if before.is_none() {
            self.grouping()?
        } else {
            None
        };
        let grouping = before.or(after);
        let is_max = matches!(by, Aggregation::Max);
        match of.pop() {
            Some(only) if of.is_empty() => {
                if only.is_number() {
                    return Err(self.error_at(start, "an aggregation needs series, found a number"));
                }
                Ok(Expression::Aggregate {
                    by,
                    grouping: grouping.unwrap_or_default(),
                    of: Box::new(only),
                })
            }
            Some(last) if grouping.is_none() && (is_max || matches!(by, Aggregation::Min)) => {
                of.push(last);
                Ok(Expression::Extreme { is_max, of })
            }
            _ => Err(self.error_at(
                start,
                "only min and max, without `by` and `without`, have several arguments",
            )),
        }
    }

    fn grouping(&mut self) -> Parsed<Option<Grouping>> {
        self.peek();
        let start = self.at;
        let without = match self.word() {
            "by" => false,
            "without" => true,
            _ => {
                self.at = start;
                return Ok(None);
            }
        };
        self.expect('(')?;
        let mut labels = Vec::new();
        while self.peek() != Some(')') {
            self.step()?;
            labels.push(self.label()?);
            if !self.take(',') {
                break;
            }
        }
        self.expect(')')?;
        Ok(Some(Grouping { without, labels }))
    }

    fn label(&mut self) -> Parsed<String> {
        self.peek();
        let start = self.at;
        match self.word() {
            "" => Err(self.unexpected("the name of a label")),
            "__name__" => Err(self.error_at(start, "the label `__name__` is not supported")),
            name if name.contains(':') => {
                Err(self.error_at(start, format!("`{name}` is not the name of a label")))
            }
            name => Ok(name.to_owned()),
        }
    }

    fn selector(&mut self, metric: &str) -> Parsed<Selector> {
        let mut matchers = Vec::new();
        if self.take('{') {
            while self.peek() != Some('}') {
                matchers.push(self.matcher()?);
                if !self.take(',') {
                    break;
                }
            }
            self.expect('}')?;
        }
        self.metrics.insert(metric.to_owned());
        Ok(Selector {
            metric: metric.to_owned(),
            matchers,
        })
    }

    fn matcher(&mut self) -> Parsed<Matcher> {
        self.step()?;
        let label = self.label()?;
        self.peek();
        let operators = [
            ("=~", false, true),
            ("!~", true, true),
            ("!=", true, false),
            ("=", false, false),
        ];
        let rest = &self.text[self.at..];
        let Some((sign, is_negated, is_regex)) = operators
            .into_iter()
            .find(|(sign, ..)| rest.starts_with(sign))
        else {
            return Err(self.error("expected `=`, `!=`, `=~` or `!~`"));
        };
        self.at += sign.len();
        self.peek();
        let start = self.at;
        let text = self.string()?;
        let pattern = if is_regex {
            let regex = anchored(&text, REGEX_BYTES_MAX.saturating_sub(self.regex_bytes)).map_err(
                |problem| self.error_at(start, format!("invalid regular expression: {problem}")),
            )?;
            self.regex_bytes += regex.get_nfa().memory_usage();
            Pattern::Regex(regex)
        } else {
            Pattern::Text(text)
        };
        Ok(Matcher {
            label,
            is_negated,
            pattern,
        })
    }

    fn string(&mut self) -> Parsed<String> {
        let Some(quote @ ('"' | '\'' | '`')) = self.peek() else {
            return Err(self.unexpected("a text in quotes"));
        };
        let start = self.at;
        let mut text = String::new();
        let mut characters = self.text[start + 1..].char_indices();
        while let Some((index, character)) = characters.next() {
            let at = start + 1 + index;
            match character {
                _ if character == quote => {
                    self.at = at + 1;
                    return Ok(text);
                }
                '\n' if quote != '`' => break,
                '\\' if quote != '`' => match characters.next() {
                    Some((_, escaped)) if escaped == quote || escaped == '\\' => text.push(escaped),
                    Some((_, 'n')) => text.push('\n'),
                    Some((_, 't')) => text.push('\t'),
                    Some((_, 'r')) => text.push('\r'),
                    _ => {
                        return Err(
                            self.error_at(at, r"unsupported escape; write a backslash as \\")
                        );
                    }
                },
                _ => text.push(character),
            }
        }
        Err(self.error_at(start, "the text has no closing quote"))
    }

    /// One or more numbers with units, the largest first: `90s`, `1h30m`.
    fn duration(&mut self) -> Parsed<Duration> {
        self.peek();
        let start = self.at;
        let (mut sum, mut last) = (Duration::ZERO, u64::MAX);
        loop {
            let digits = self.take_while(|c| c.is_ascii_digit());
            let unit = match self.take_while(|c| c.is_ascii_alphabetic()) {
                "ms" => 1,
                "s" => 1000,
                "m" => 60_000,
                "h" => 3_600_000,
                "d" => 86_400_000,
                _ => 0,
            };
            let millis = digits
                .parse()
                .ok()
                .and_then(|count: u64| count.checked_mul(unit));
            let Some(millis) = millis.filter(|_| 0 < unit && unit < last) else {
                return Err(self.error_at(
                    start,
                    "expected a duration in ms, s, m, h or d, like 5m or 1h30m",
                ));
            };
            sum = sum.saturating_add(Duration::from_millis(millis));
            last = unit;
            if !self.text[self.at..].starts_with(|c: char| c.is_ascii_digit()) {
                break;
            }
        }
        if sum.is_zero() || sum > RANGE_MAX {
            return Err(self.error_at(start, "a range is longer than 0 and at most 1d"));
        }
        Ok(sum)
    }
}

/// Compiles a pattern that matches whole values only, as in Prometheus. It matches bytes: Unicode
/// classes take kilobytes and milliseconds each before `bytes_max` applies.
fn anchored(pattern: &str, bytes_max: usize) -> Result<PikeVM, String> {
    // `u` would enable Unicode, and `x` could hide it. Prometheus has neither.
    if pattern.split("(?").skip(1).any(|rest| {
        rest.trim_start_matches(|c| "imsRU-".contains(c))
            .starts_with(['u', 'x'])
    }) {
        return Err("the flags u and x are not supported".to_owned());
    }
    let mut builder = PikeVM::builder();
    builder.syntax(syntax::Config::new().unicode(false).utf8(false));
    builder.thompson(
        NFA::config()
            .utf8(false)
            .which_captures(WhichCaptures::Implicit)
            .nfa_size_limit(Some(bytes_max)),
    );
    let compile = |pattern: &str| {
        builder.build(pattern).map_err(|error| {
            let text = error.source().map(ToString::to_string).unwrap_or_default();
            let problem = text
                .lines()
                .last()
                .unwrap_or("the query's regular expressions are too large; shorten them");
            problem.trim_start_matches("error: ").to_owned()
        })
    };
    // Alone first: `a)|(b` would be valid inside the group.
    compile(pattern).and_then(|_| compile(&format!("^(?s:{pattern})$")))
}
