//! The subset of PromQL that triggers may use. Unsupported constructs are rejected by name.
//!
//! `min(a, b)` and `max(a, b)` are extensions from SlimFaas (.NET).

use std::collections::BTreeSet;
use std::error::Error as _;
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

/// Work of parsing a byte of the query, and of compiling a byte of a regular expression, in the
/// units of `eval`.
const QUERY_BYTE_WORK: usize = 64;
const REGEX_BYTE_WORK: usize = 8;

const FUNCTIONS: &str = "rate, increase, max_over_time, min_over_time, avg_over_time, sum, min, \
                         max, avg, count, histogram_quantile";

const MISPLACED_RANGE: &str = "a range is supported only after a selector in a call like \
                               rate(x[5m]); there are no subqueries";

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
        aggregation: Aggregation,
        grouping: Grouping,
        operand: Box<Self>,
    },
    /// `min(a, b)` and `max(a, b)`.
    ScalarMinMax {
        /// [`Aggregation::Min`] or [`Aggregation::Max`].
        aggregation: Aggregation,
        operands: Vec<Self>,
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

impl Operator {
    fn precedence(self) -> u8 {
        match self {
            Self::Add | Self::Subtract => 1,
            Self::Multiply | Self::Divide => 2,
        }
    }

    pub(super) fn apply(self, left: f64, right: f64) -> f64 {
        match self {
            Self::Add => left + right,
            Self::Subtract => left - right,
            Self::Multiply => left * right,
            Self::Divide => left / right,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub(super) enum RangeFunction {
    Rate,
    Increase,
    #[strum(serialize = "max_over_time")]
    Max,
    #[strum(serialize = "min_over_time")]
    Min,
    #[strum(serialize = "avg_over_time")]
    Average,
}

#[derive(Clone, Copy, Debug, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Aggregation {
    Sum,
    Min,
    Max,
    #[strum(serialize = "avg")]
    Average,
    Count,
}

/// The default, `by ()`, makes one group of all series.
#[derive(Clone, Debug, Default)]
pub(super) struct Grouping {
    pub(super) without: bool,
    pub(super) labels: Vec<String>,
}

impl Grouping {
    /// Returns whether a label distinguishes groups.
    pub(super) fn keeps(&self, name: &str) -> bool {
        let is_listed = self.labels.iter().any(|label| label == name);
        is_listed != self.without
    }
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
            Self::Number(_) | Self::ScalarMinMax { .. } => true,
            Self::Negate(operand) => operand.is_number(),
            Self::Binary { left, right, .. } => left.is_number() && right.is_number(),
            _ => false,
        }
    }
}

/// The reason why a query was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("column {column}: {problem}")]
pub struct QueryError {
    /// Position of the error in characters, counted from 1.
    pub column: usize,
    /// Description of the error.
    pub problem: String,
}

#[derive(Debug, thiserror::Error)]
enum PatternError {
    #[error("the flags u and x are not supported")]
    UnsupportedFlag,
    #[error("the query's regular expressions are too large; shorten them")]
    TooLarge,
    #[error("{0}")]
    Syntax(String),
}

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
        ..Parser::default()
    };
    if text.len() > QUERY_BYTES_MAX {
        let problem = format!("the query is too long: allowed are {QUERY_BYTES_MAX} bytes");
        return Err(parser.error(problem));
    }

    let root = parser.expression(0)?;
    if parser.peek().is_some() {
        return Err(parser.unexpected("an operator"));
    }

    Ok(Query {
        root,
        metrics: parser.metrics,
        range: parser.longest_range,
        work: QUERY_BYTE_WORK * text.len() + REGEX_BYTE_WORK * parser.regex_bytes,
    })
}

/// A recursive descent parser, with one method for each rule of the grammar.
#[derive(Default)]
struct Parser<'a> {
    text: &'a str,
    /// Byte offset in `text`, always at a character boundary.
    at: usize,
    steps: usize,
    metrics: BTreeSet<String>,
    longest_range: Duration,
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
            ('[', _) => MISPLACED_RANGE.to_owned(),
            (_, word) if KEYWORDS.contains(&word) => format!("`{word}` is not supported"),
            _ => format!("expected {expected}, found `{next}`"),
        };
        self.error_at(at, problem)
    }

    /// Counts one element of the query against [`STEPS_MAX`].
    fn count_element(&mut self) -> Parsed<()> {
        self.steps += 1;
        if self.steps > STEPS_MAX {
            let problem = format!(
                "the query is too long: allowed are {STEPS_MAX} values, operators, calls and labels"
            );
            return Err(self.error(problem));
        }
        Ok(())
    }

    fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    /// Skips whitespace and returns the offset of the next token.
    fn token_start(&mut self) -> usize {
        self.at = self.text.len() - self.rest().trim_start().len();
        self.at
    }

    /// Skips whitespace and returns the next character.
    fn peek(&mut self) -> Option<char> {
        let start = self.token_start();
        self.text[start..].chars().next()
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
        let rest = self.rest();
        let length = rest.find(|c| !is_part(c)).unwrap_or(rest.len());
        self.at += length;
        &rest[..length]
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
    fn expression(&mut self, min_precedence: u8) -> Parsed<Expression> {
        let mut left = self.operand()?;
        while let Some(operator) = self.peek_operator()?
            && operator.precedence() >= min_precedence
        {
            self.count_element()?;
            self.at += 1;
            // The higher precedence makes operators left-associative.
            let right = self.expression(operator.precedence() + 1)?;
            left = Expression::Binary {
                operator,
                left: Box::new(left),
                right: Box::new(right),
            };
        }
        Ok(left)
    }

    /// Returns the next binary operator without consuming it, or `None` at the end of an
    /// expression.
    fn peek_operator(&mut self) -> Parsed<Option<Operator>> {
        match self.peek() {
            Some('+') => Ok(Some(Operator::Add)),
            Some('-') => Ok(Some(Operator::Subtract)),
            Some('*') => Ok(Some(Operator::Multiply)),
            Some('/') => Ok(Some(Operator::Divide)),
            None | Some(')' | ',') => Ok(None),
            Some(_) => Err(self.unexpected("an operator")),
        }
    }

    fn operand(&mut self) -> Parsed<Expression> {
        self.count_element()?;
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
        if self.rest().starts_with(['e', 'E']) {
            self.at += 1;
            if self.rest().starts_with(['+', '-']) {
                self.at += 1;
            }
            self.take_while(|c| c.is_ascii_digit());
        }
        let digits = &self.text[start..self.at];

        // A suffix belongs to another notation, such as `0x1f` or `5m`.
        let suffix = self.take_while(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.'));
        match digits.parse() {
            Ok(number) if suffix.is_empty() => Ok(Expression::Number(number)),
            _ => Err(self.error_at(start, format!("`{digits}{suffix}` is not a decimal number"))),
        }
    }

    fn call_or_selector(&mut self) -> Parsed<Expression> {
        let start = self.token_start();
        let name = self.word();
        if name.is_empty() {
            return Err(self.unexpected("a number, a selector or a function"));
        }
        if name.eq_ignore_ascii_case("inf") || name.eq_ignore_ascii_case("nan") {
            return Err(self.error_at(start, format!("the number `{name}` is not supported")));
        }

        // Without a grouping or arguments, a name like `count` is that of a metric.
        if let Ok(aggregation) = name.parse::<Aggregation>() {
            let grouping = self.grouping()?;
            if grouping.is_some() || self.peek() == Some('(') {
                return self.aggregate(start, aggregation, grouping);
            }
        }

        if self.peek() == Some('(') {
            self.call(start, name)
        } else {
            self.selector(name).map(Expression::Selector)
        }
    }

    fn call(&mut self, start: usize, name: &str) -> Parsed<Expression> {
        if let Ok(function) = name.parse::<RangeFunction>() {
            return self.over_time(function);
        }
        if name == "histogram_quantile" {
            return self.histogram_quantile();
        }

        let problem = if KEYWORDS.contains(&name) {
            format!("`{name}` is not supported")
        } else {
            format!("the function `{name}` is not supported; supported are {FUNCTIONS}")
        };
        Err(self.error_at(start, problem))
    }

    /// Parses the argument of a range function, such as `(requests{code="200"}[5m])`.
    fn over_time(&mut self, function: RangeFunction) -> Parsed<Expression> {
        self.expect('(')?;
        let metric = self.word();
        // A parenthesis after the name would make it a nested function call.
        if metric.is_empty() || self.peek() == Some('(') {
            return Err(self.error("expected a selector with a range, like x[5m]"));
        }
        let selector = self.selector(metric)?;

        if !self.take('[') {
            return Err(self.unexpected("a range, like [5m]"));
        }
        let range = self.duration()?;
        if self.peek() == Some(':') {
            return Err(self.error("subqueries are not supported"));
        }
        self.expect(']')?;
        self.expect(')')?;

        self.longest_range = self.longest_range.max(range);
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
        let start = self.token_start();
        let operand = self.expression(0)?;
        if operand.is_number() {
            return Err(self.error_at(start, format!("{function} needs series, found a number")));
        }
        Ok(operand)
    }

    /// Parses the rest of the aggregation whose name is at offset `start`. `grouping` is the `by`
    /// or `without` clause before the arguments; if there was none, one may follow them.
    fn aggregate(
        &mut self,
        start: usize,
        aggregation: Aggregation,
        mut grouping: Option<Grouping>,
    ) -> Parsed<Expression> {
        let mut arguments = self.arguments()?;
        if grouping.is_none() {
            grouping = self.grouping()?;
        }

        // `min(a, b)` and `max(a, b)` compare their arguments instead of aggregating series.
        if arguments.len() > 1 {
            let is_min_or_max = matches!(aggregation, Aggregation::Min | Aggregation::Max);
            if grouping.is_some() || !is_min_or_max {
                let problem =
                    "only min and max, without `by` and `without`, have several arguments";
                return Err(self.error_at(start, problem));
            }
            return Ok(Expression::ScalarMinMax {
                aggregation,
                operands: arguments,
            });
        }

        // An argument list is never empty, so there is exactly one argument.
        let operand = arguments.remove(0);
        if operand.is_number() {
            return Err(self.error_at(start, "an aggregation needs series, found a number"));
        }
        Ok(Expression::Aggregate {
            aggregation,
            grouping: grouping.unwrap_or_default(),
            operand: Box::new(operand),
        })
    }

    /// Parses one or more expressions in parentheses.
    fn arguments(&mut self) -> Parsed<Vec<Expression>> {
        self.expect('(')?;
        let mut arguments = vec![self.expression(0)?];
        while self.take(',') {
            arguments.push(self.expression(0)?);
        }
        self.expect(')')?;
        Ok(arguments)
    }

    fn grouping(&mut self) -> Parsed<Option<Grouping>> {
        let start = self.token_start();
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
            self.count_element()?;
            labels.push(self.label()?);
            if !self.take(',') {
                break;
            }
        }
        self.expect(')')?;
        Ok(Some(Grouping { without, labels }))
    }

    fn label(&mut self) -> Parsed<String> {
        let start = self.token_start();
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
        self.count_element()?;
        let label = self.label()?;
        let operator = self.match_operator()?;

        let pattern = if operator.ends_with('~') {
            Pattern::Regex(self.regex()?)
        } else {
            Pattern::Text(self.string()?)
        };
        Ok(Matcher {
            label,
            is_negated: operator.starts_with('!'),
            pattern,
        })
    }

    fn match_operator(&mut self) -> Parsed<&'static str> {
        let start = self.token_start();
        for operator in ["=~", "!~", "!=", "="] {
            if self.rest().starts_with(operator) {
                self.at += operator.len();
                return Ok(operator);
            }
        }
        Err(self.error_at(start, "expected `=`, `!=`, `=~` or `!~`"))
    }

    fn regex(&mut self) -> Parsed<PikeVM> {
        let start = self.token_start();
        let pattern = self.string()?;

        let bytes_left = REGEX_BYTES_MAX.saturating_sub(self.regex_bytes);
        let regex = anchored(&pattern, bytes_left).map_err(|error| {
            self.error_at(start, format!("invalid regular expression: {error}"))
        })?;
        self.regex_bytes += regex.get_nfa().memory_usage();
        Ok(regex)
    }

    /// Parses a string literal. One in backticks is raw: it has no escapes, and may span lines.
    fn string(&mut self) -> Parsed<String> {
        let Some(quote @ ('"' | '\'' | '`')) = self.peek() else {
            return Err(self.unexpected("a text in quotes"));
        };
        let start = self.at;
        let content_start = start + quote.len_utf8();
        let is_raw = quote == '`';

        let mut literal = String::new();
        let mut characters = self.text[content_start..].char_indices();
        while let Some((index, character)) = characters.next() {
            let offset = content_start + index;
            if character == quote {
                self.at = offset + quote.len_utf8();
                return Ok(literal);
            }
            if character == '\n' && !is_raw {
                // A line break leaves the literal unterminated.
                break;
            }

            if character == '\\' && !is_raw {
                let escaped = characters.next().map(|(_, escaped)| escaped);
                literal.push(self.unescape(escaped, quote, offset)?);
            } else {
                literal.push(character);
            }
        }

        Err(self.error_at(start, "the text has no closing quote"))
    }

    /// Resolves the character after the backslash at offset `at`.
    fn unescape(&self, escaped: Option<char>, quote: char, at: usize) -> Parsed<char> {
        match escaped {
            Some(literal) if literal == quote || literal == '\\' => Ok(literal),
            Some('n') => Ok('\n'),
            Some('t') => Ok('\t'),
            Some('r') => Ok('\r'),
            _ => Err(self.error_at(at, r"unsupported escape; write a backslash as \\")),
        }
    }

    fn duration(&mut self) -> Parsed<Duration> {
        let start = self.token_start();
        let Some(sum) = self.sum_of_units() else {
            let problem = "expected a duration in ms, s, m, h or d, like 5m or 1h30m";
            return Err(self.error_at(start, problem));
        };

        if sum.is_zero() || sum > RANGE_MAX {
            return Err(self.error_at(start, "a range is longer than 0 and at most 1d"));
        }
        Ok(sum)
    }

    /// Adds up one or more numbers with units, the largest first: `90s`, `1h30m`.
    fn sum_of_units(&mut self) -> Option<Duration> {
        let mut sum = Duration::ZERO;
        let mut previous_unit = u64::MAX;
        loop {
            let count: u64 = self.take_while(|c| c.is_ascii_digit()).parse().ok()?;
            let unit = unit_millis(self.take_while(|c| c.is_ascii_alphabetic()))?;
            if unit >= previous_unit {
                return None;
            }
            previous_unit = unit;

            sum = sum.saturating_add(Duration::from_millis(count.checked_mul(unit)?));
            if !self.rest().starts_with(|c: char| c.is_ascii_digit()) {
                return Some(sum);
            }
        }
    }
}

fn unit_millis(unit: &str) -> Option<u64> {
    match unit {
        "ms" => Some(1),
        "s" => Some(1000),
        "m" => Some(60_000),
        "h" => Some(3_600_000),
        "d" => Some(86_400_000),
        _ => None,
    }
}

/// Compiles a pattern that matches whole values only, as in Prometheus. It matches bytes: Unicode
/// classes take kilobytes and milliseconds each before `bytes_max` applies.
fn anchored(pattern: &str, bytes_max: usize) -> Result<PikeVM, PatternError> {
    // `u` would enable Unicode, and `x` could hide it. Prometheus has neither.
    for group in pattern.split("(?").skip(1) {
        let other_flags = group.trim_start_matches(|flag| "imsRU-".contains(flag));
        if other_flags.starts_with(['u', 'x']) {
            return Err(PatternError::UnsupportedFlag);
        }
    }

    // The pattern is compiled alone first, since `a)|(b` would be valid inside the group.
    compile(pattern, bytes_max)?;
    compile(&format!("^(?s:{pattern})$"), bytes_max)
}

fn compile(pattern: &str, bytes_max: usize) -> Result<PikeVM, PatternError> {
    let nfa = NFA::config()
        .utf8(false)
        .which_captures(WhichCaptures::Implicit)
        .nfa_size_limit(Some(bytes_max));
    let mut builder = PikeVM::builder();
    builder.syntax(syntax::Config::new().unicode(false).utf8(false));
    builder.thompson(nfa);

    builder.build(pattern).map_err(|error| {
        // Only syntax errors have a source. It quotes the pattern, and ends with the problem.
        let text = error.source().map(ToString::to_string).unwrap_or_default();
        match text.lines().last() {
            Some(problem) => PatternError::Syntax(problem.trim_start_matches("error: ").to_owned()),
            None => PatternError::TooLarge,
        }
    })
}
