//! Scraped metrics: a streaming parser for the Prometheus text format, and the series' samples
//! within a time window.
//!
//! Pods are not trusted: a response is limited in bytes, line length and series, and is taken as a
//! whole or not at all.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::time::duration::millis;

pub(crate) const RESPONSE_BYTES_MAX: usize = 8 << 20;
pub(crate) const LINE_BYTES_MAX: usize = 64 << 10;
pub(crate) const SERIES_MAX: usize = 10_000;

/// Approximate memory limit of one [`Samples`]: 5 minutes of 10,000 series that are scraped every 5
/// seconds.
pub(crate) const STORED_BYTES_MAX: usize = 16 << 20;
/// Memory accounted for a series, without its labels and samples.
const SERIES_BYTES: usize = 256;
const SAMPLE_BYTES: usize = size_of::<Sample>();

/// Number of times per window that old samples are removed.
const EXPIRIES_PER_WINDOW: u32 = 8;

/// Work of parsing a line, and of parsing and recording a byte of a series, in the units of `eval`.
const LINE_WORK: usize = 16;
const KEPT_BYTE_WORK: usize = 8;

/// Ends each name and each value in the text of [`Labels`].
const END: char = '\0';

/// The labels of a series, without the metric's name, sorted by name. Labels with an empty value
/// count as absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Labels(Arc<str>);

impl Labels {
    /// Builds a label set; returns `None` if a name occurs twice, or a text contains a NUL
    /// character.
    pub fn new<N: AsRef<str>, V: AsRef<str>>(
        pairs: impl IntoIterator<Item = (N, V)>,
    ) -> Option<Self> {
        let owned: Vec<(N, V)> = pairs.into_iter().collect();
        let mut pairs: Vec<(&str, &str)> = owned
            .iter()
            .map(|(name, value)| (name.as_ref(), value.as_ref()))
            .collect();
        pairs.sort_unstable_by_key(|(name, _)| *name);

        let has_duplicate = pairs
            .array_windows()
            .any(|[(name, _), (next, _)]| name == next);
        let has_separator = pairs
            .iter()
            .any(|(name, value)| name.contains(END) || value.contains(END));
        if has_duplicate || has_separator {
            return None;
        }

        Some(Self::from_sorted(pairs.into_iter()))
    }

    fn from_sorted<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut text = String::new();
        for (name, value) in pairs.filter(|(_, value)| !value.is_empty()) {
            for part in [name, value] {
                text.push_str(part);
                text.push(END);
            }
        }
        Self(text.into())
    }

    /// Iterates over names and values, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut parts = self.0.split_terminator(END);
        std::iter::from_fn(move || Some((parts.next()?, parts.next()?)))
    }

    /// Returns a label's value, which is empty if the label is absent.
    pub fn get(&self, name: &str) -> &str {
        self.iter()
            .find(|(label, _)| *label == name)
            .map_or("", |(_, value)| value)
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.len()
    }

    /// The labels whose names `is_kept` accepts.
    pub(crate) fn filter(&self, is_kept: impl Fn(&str) -> bool) -> Self {
        Self::from_sorted(self.iter().filter(|(name, _)| is_kept(name)))
    }

    /// Sets `instance`. An existing value becomes `exported_instance`, as in Prometheus.
    fn with_instance(&self, instance: &str) -> Self {
        let mut pairs: BTreeMap<&str, &str> = self.iter().collect();
        if let Some(exported) = pairs.insert("instance", instance) {
            pairs.entry("exported_instance").or_insert(exported);
        }
        Self::from_sorted(pairs.into_iter())
    }
}

/// One line of a response.
#[derive(Clone, Debug, PartialEq)]
pub struct MetricValue {
    /// Name of the metric.
    pub metric: String,
    /// Labels of the series.
    pub labels: Labels,
    /// The sampled value.
    pub value: f64,
}

/// The reason why a response was dropped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScrapeError {
    /// The response is larger than 8 MiB.
    #[error("the response is larger than {RESPONSE_BYTES_MAX} bytes")]
    ResponseTooLarge,
    /// The line with this number, counted from 1, is longer than 64 KiB.
    #[error("line {0} is longer than {LINE_BYTES_MAX} bytes")]
    LineTooLong(usize),
    /// The wanted metrics have more than 10,000 series.
    #[error("more than {SERIES_MAX} series have a name that a trigger uses")]
    TooManySeries,
    /// The wanted series exceed the function's share of the memory.
    #[error("{SamplesFull}")]
    Full,
    /// The line with this number, counted from 1, has a syntax error.
    #[error("line {0}: {1}")]
    Malformed(usize, LineError),
}

/// A syntax error in a line of the Prometheus text format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "each variant has its message")]
pub enum LineError {
    #[error("is not UTF-8")]
    NotUtf8,
    #[error("a label has no `=`")]
    MissingEquals,
    #[error("a label is not followed by `,` or `}}`")]
    MissingSeparator,
    #[error("the value of a label has no opening quote")]
    MissingOpeningQuote,
    #[error("the value of a label has no closing quote")]
    MissingClosingQuote,
    #[error("the name of a label is invalid")]
    InvalidLabelName,
    #[error("a label occurs twice or contains a NUL character")]
    InvalidLabelSet,
    #[error("the value is not a number")]
    InvalidValue,
    #[error("the timestamp is not a number")]
    InvalidTimestamp,
    #[error("text follows the timestamp")]
    TrailingText,
}

/// Parses a response as it arrives. Lines of metrics that no trigger uses are skipped unread.
#[derive(Debug)]
pub struct ScrapeParser<'a> {
    wanted: &'a BTreeSet<String>,
    bytes: usize,
    /// The beginning of a line whose end has not arrived.
    partial: Vec<u8>,
    lines: usize,
    readings: Vec<MetricValue>,
    /// Memory of `readings`, and the limit for them and `partial`.
    kept_bytes: usize,
    kept_bytes_max: usize,
}

impl<'a> ScrapeParser<'a> {
    /// Creates a parser that keeps the metrics named in `wanted`.
    pub fn new(wanted: &'a BTreeSet<String>) -> Self {
        Self::with_limit(wanted, usize::MAX)
    }

    /// Creates a parser whose memory is limited to `kept_bytes_max`.
    pub(crate) fn with_limit(wanted: &'a BTreeSet<String>, kept_bytes_max: usize) -> Self {
        Self {
            wanted,
            bytes: 0,
            partial: Vec::new(),
            lines: 0,
            readings: Vec::new(),
            kept_bytes: 0,
            kept_bytes_max,
        }
    }

    /// Returns the work so far, in the units of `eval`.
    pub(crate) fn work(&self) -> usize {
        self.bytes + self.lines * LINE_WORK + self.kept_bytes * KEPT_BYTE_WORK
    }

    /// Takes the next bytes of the response, decompressed.
    ///
    /// # Errors
    /// Fails if the response exceeds a limit or is malformed; all of it is discarded.
    pub fn push(mut self, mut bytes: &[u8]) -> Result<Self, ScrapeError> {
        self.bytes = self.bytes.saturating_add(bytes.len());
        if self.bytes > RESPONSE_BYTES_MAX {
            return Err(ScrapeError::ResponseTooLarge);
        }

        while let Some(end) = bytes.iter().position(|byte| *byte == b'\n') {
            let line = &bytes[..end];
            if self.partial.is_empty() {
                self.read_line(line)?;
            } else {
                self.extend_partial(line)?;
                let line = std::mem::take(&mut self.partial);
                self.read_line(&line)?;
            }
            bytes = &bytes[end + 1..];
        }

        self.extend_partial(bytes)?;
        Ok(self)
    }

    /// Ends the response and returns its values.
    ///
    /// # Errors
    /// Fails if the last line, which may lack its line break, is malformed or exceeds a limit.
    pub fn finish(mut self) -> Result<Vec<MetricValue>, ScrapeError> {
        let line = std::mem::take(&mut self.partial);
        self.read_line(&line)?;
        Ok(self.readings)
    }

    fn extend_partial(&mut self, bytes: &[u8]) -> Result<(), ScrapeError> {
        if self.partial.len() + bytes.len() > LINE_BYTES_MAX {
            return Err(ScrapeError::LineTooLong(self.lines + 1));
        }
        if self.kept_bytes + self.partial.len() + bytes.len() > self.kept_bytes_max {
            return Err(ScrapeError::Full);
        }
        self.partial.extend_from_slice(bytes);
        Ok(())
    }

    fn read_line(&mut self, line: &[u8]) -> Result<(), ScrapeError> {
        self.lines += 1;
        if line.len() > LINE_BYTES_MAX {
            return Err(ScrapeError::LineTooLong(self.lines));
        }

        let line = line.trim_ascii();
        let Some(name) = self.wanted_name(line) else {
            return Ok(());
        };
        self.reserve_series(line.len())?;

        let reading = read_series(name, &line[name.len()..])
            .map_err(|error| ScrapeError::Malformed(self.lines, error))?;
        self.readings.push(reading);
        Ok(())
    }

    /// Returns the metric name at the start of a line, if a trigger uses it.
    fn wanted_name<'line>(&self, line: &'line [u8]) -> Option<&'line str> {
        let name = line.split(|byte| b"{ \t".contains(byte)).next()?;
        str::from_utf8(name)
            .ok()
            .filter(|name| self.wanted.contains(*name))
    }

    fn reserve_series(&mut self, line_bytes: usize) -> Result<(), ScrapeError> {
        if self.readings.len() == SERIES_MAX {
            return Err(ScrapeError::TooManySeries);
        }

        // The capacity of `readings` may be twice its length.
        self.kept_bytes += 2 * size_of::<MetricValue>() + line_bytes;
        if self.kept_bytes > self.kept_bytes_max {
            return Err(ScrapeError::Full);
        }
        Ok(())
    }
}

/// Parses the labels and value after a metric's name. A timestamp is ignored: samples get the time
/// of the scrape.
fn read_series(metric: &str, bytes: &[u8]) -> Result<MetricValue, LineError> {
    let text = str::from_utf8(bytes).map_err(|_invalid| LineError::NotUtf8)?;
    let (labels, rest) = read_labels(text.trim_start())?;

    // `#` starts an exemplar of OpenMetrics.
    let mut words = rest
        .split_ascii_whitespace()
        .take_while(|word| !word.starts_with('#'));
    let value = words
        .next()
        .and_then(|word| word.parse().ok())
        .ok_or(LineError::InvalidValue)?;

    if let Some(timestamp) = words.next() {
        if timestamp.parse::<f64>().is_err() {
            return Err(LineError::InvalidTimestamp);
        }
        if words.next().is_some() {
            return Err(LineError::TrailingText);
        }
    }

    Ok(MetricValue {
        metric: metric.to_owned(),
        labels,
        value,
    })
}

/// Parses the labels in braces if there are any, and returns the text after them too.
fn read_labels(text: &str) -> Result<(Labels, &str), LineError> {
    let Some(inner) = text.strip_prefix('{') else {
        return Ok((Labels::default(), text));
    };

    let mut pairs = Vec::new();
    let mut rest = inner.trim_start();
    while !rest.starts_with('}') {
        let (name, after_equals) = rest.split_once('=').ok_or(LineError::MissingEquals)?;
        let (value, after_value) = read_label_value(after_equals.trim_start())?;
        pairs.push((name.trim_end(), value));

        rest = after_value.trim_start();
        if let Some(after_comma) = rest.strip_prefix(',') {
            rest = after_comma.trim_start();
        } else if !rest.starts_with('}') {
            return Err(LineError::MissingSeparator);
        }
    }

    if !pairs.iter().all(|(name, _)| is_label_name(name)) {
        return Err(LineError::InvalidLabelName);
    }
    let labels = Labels::new(pairs).ok_or(LineError::InvalidLabelSet)?;
    let after_closing_brace = &rest[1..];
    Ok((labels, after_closing_brace))
}

fn is_label_name(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Returns the value and what follows its closing quote.
fn read_label_value(text: &str) -> Result<(String, &str), LineError> {
    let text = text
        .strip_prefix('"')
        .ok_or(LineError::MissingOpeningQuote)?;

    let mut value = String::new();
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return Ok((value, &text[at + 1..])),
            '\\' => match characters.next() {
                Some((_, 'n')) => value.push('\n'),
                Some((_, escaped @ ('"' | '\\'))) => value.push(escaped),
                // Prometheus keeps unknown escapes as they are.
                Some((_, other)) => value.extend(['\\', other]),
                None => break,
            },
            _ => value.push(character),
        }
    }
    Err(LineError::MissingClosingQuote)
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Sample {
    /// Milliseconds since an arbitrary fixed origin.
    pub at_millis: u64,
    pub value: f64,
}

/// The series that the triggers of one function use, from one source, with their samples within
/// `window`.
#[derive(Debug)]
pub struct Samples {
    window: Duration,
    /// Series by metric name and labels.
    series: BTreeMap<String, BTreeMap<Labels, VecDeque<Sample>>>,
    bytes: usize,
    bytes_max: usize,
    /// Next time at which samples outside the window are removed.
    expire_at: Duration,
}

/// A scrape was dropped, because the series of the function would take too much memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the memory budget is exceeded: use fewer series or shorter ranges, or raise the memory limit"
)]
pub struct SamplesFull;

impl Samples {
    /// Creates a store that keeps samples for `window`: the longest range or look-back time of the
    /// queries.
    pub fn new(window: Duration) -> Self {
        Self {
            window,
            series: BTreeMap::new(),
            bytes: 0,
            bytes_max: STORED_BYTES_MAX,
            expire_at: Duration::ZERO,
        }
    }

    /// Keeps samples for at least `window`.
    pub(crate) fn extend_window(&mut self, window: Duration) {
        self.window = self.window.max(window);
    }

    /// Limits the memory to `bytes`, and drops all samples if they need more.
    pub(crate) fn set_limit(&mut self, bytes: usize) {
        self.bytes_max = bytes;
        if self.bytes > bytes {
            self.series.clear();
            self.bytes = 0;
        }
    }

    /// Returns the memory limit in bytes.
    pub(super) fn limit(&self) -> usize {
        self.bytes_max
    }

    /// Returns the accounted memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds what was scraped at `at`. `instance` tells the series of one pod from those of another.
    ///
    /// Samples that are not newer than the last one of their series, such as duplicates in one
    /// response, are ignored.
    ///
    /// # Errors
    /// Fails, and adds nothing, if the memory limit would be exceeded.
    pub fn record(
        &mut self,
        at: Duration,
        instance: Option<&str>,
        mut readings: Vec<MetricValue>,
    ) -> Result<(), SamplesFull> {
        // Expiry visits every series, so it runs only a few times per window.
        if at >= self.expire_at {
            self.expire(at);
            self.expire_at = at + self.window / EXPIRIES_PER_WINDOW;
        }

        if let Some(instance) = instance {
            for reading in &mut readings {
                reading.labels = reading.labels.with_instance(instance);
            }
        }

        let added_bytes: usize = readings.iter().map(|reading| self.cost(reading)).sum();
        if self.bytes + added_bytes > self.bytes_max {
            return Err(SamplesFull);
        }

        for reading in readings {
            self.append(reading, millis(at));
        }
        Ok(())
    }

    /// Returns the memory in bytes that a reading would add.
    fn cost(&self, reading: &MetricValue) -> usize {
        match self.series.get(&reading.metric) {
            Some(series) if series.contains_key(&reading.labels) => SAMPLE_BYTES,
            _ => SAMPLE_BYTES + series_bytes(&reading.metric, &reading.labels),
        }
    }

    fn append(&mut self, reading: MetricValue, at_millis: u64) {
        let bytes = series_bytes(&reading.metric, &reading.labels);
        let series = self.series.entry(reading.metric).or_default();
        let samples = series.entry(reading.labels).or_default();
        if samples.is_empty() {
            self.bytes += bytes;
        }

        if samples.back().is_none_or(|last| last.at_millis < at_millis) {
            let value = reading.value;
            samples.push_back(Sample { at_millis, value });
            self.bytes += SAMPLE_BYTES;
        }
    }

    /// Adds the series of `metrics` in `other`. Fails, with some of them added, at the memory
    /// limit.
    pub(crate) fn copy_from(
        &mut self,
        other: &Self,
        metrics: &BTreeSet<String>,
    ) -> Result<(), SamplesFull> {
        for metric in metrics {
            for (labels, samples) in other.series.get(metric).into_iter().flatten() {
                self.bytes += series_bytes(metric, labels) + samples.len() * SAMPLE_BYTES;
                if self.bytes > self.bytes_max {
                    return Err(SamplesFull);
                }
                self.series
                    .entry(metric.clone())
                    .or_default()
                    .insert(labels.clone(), samples.clone());
            }
        }
        Ok(())
    }

    /// Returns the number of samples of each series.
    pub(crate) fn lengths(&self) -> impl Iterator<Item = usize> {
        self.series
            .values()
            .flat_map(BTreeMap::values)
            .map(VecDeque::len)
    }

    fn expire(&mut self, now: Duration) {
        let Some(start) = now.checked_sub(self.window).map(millis) else {
            return;
        };

        let mut freed = 0;
        for (metric, series) in &mut self.series {
            series.retain(|labels, samples| {
                let expired = samples.partition_point(|sample| sample.at_millis <= start);
                samples.drain(..expired);
                // Some spare capacity saves a reallocation at the next scrapes.
                samples.shrink_to(samples.len() + samples.len() / 4 + 4);

                freed += expired * SAMPLE_BYTES;
                if samples.is_empty() {
                    freed += series_bytes(metric, labels);
                }
                !samples.is_empty()
            });
        }

        self.series.retain(|_, series| !series.is_empty());
        self.bytes -= freed;
    }

    /// The series of `metric` with their samples in the `range` that ends `now`. Its start is
    /// excluded, as in Prometheus.
    pub(super) fn select(
        &self,
        metric: &str,
        now: Duration,
        range: Duration,
    ) -> impl Iterator<Item = (&Labels, impl DoubleEndedIterator<Item = &Sample> + Clone)> {
        let start = now.checked_sub(range).map(millis);
        let end = millis(now);

        let series = self.series.get(metric).into_iter().flatten();
        series.map(move |(labels, samples)| {
            let first = samples
                .partition_point(|sample| start.is_some_and(|start| sample.at_millis <= start));
            let last = samples.partition_point(|sample| sample.at_millis <= end);
            (labels, samples.range(first..last.max(first)))
        })
    }
}

fn series_bytes(metric: &str, labels: &Labels) -> usize {
    SERIES_BYTES + metric.len() + labels.0.len()
}
