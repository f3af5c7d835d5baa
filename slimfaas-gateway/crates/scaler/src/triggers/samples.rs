//! Scraped metrics: a streaming parser for the Prometheus text format, and the series' samples
//! within a time window.
//!
//! Pods are not trusted: a response is limited in bytes, line length and series, and is taken as a
//! whole or not at all.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub(crate) const RESPONSE_BYTES_MAX: usize = 8 << 20;
pub(crate) const LINE_BYTES_MAX: usize = 64 << 10;
pub(crate) const SERIES_MAX: usize = 10_000;

/// Approximate memory limit of one [`Samples`]: 5 minutes of 10,000 series that are scraped every 5
/// seconds.
pub(crate) const STORED_BYTES_MAX: usize = 16 << 20;
/// Memory accounted for a series, without its labels and samples.
const SERIES_BYTES: usize = 256;
const SAMPLE_BYTES: usize = size_of::<Sample>();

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
        let mut pairs: Vec<(N, V)> = pairs.into_iter().collect();
        pairs.sort_unstable_by(|a, b| a.0.as_ref().cmp(b.0.as_ref()));
        let is_twice = pairs
            .windows(2)
            .any(|two| two[0].0.as_ref() == two[1].0.as_ref());
        let has_end = |text: &str| text.contains(END);
        if is_twice
            || pairs
                .iter()
                .any(|(name, value)| has_end(name.as_ref()) || has_end(value.as_ref()))
        {
            return None;
        }
        Some(Self::from_sorted(
            pairs
                .iter()
                .map(|(name, value)| (name.as_ref(), value.as_ref())),
        ))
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
            .find(|(own, _)| *own == name)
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
        if let Some(own) = pairs.insert("instance", instance) {
            pairs.entry("exported_instance").or_insert(own);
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScrapeError {
    /// The response is larger than 8 MiB.
    ResponseTooLarge,
    /// The line with this number, counted from 1, is longer than 64 KiB.
    LineTooLong(usize),
    /// The wanted metrics have more than 10,000 series.
    TooManySeries,
    /// The wanted series exceed the function's share of the memory.
    Full,
    /// The line with this number, counted from 1, has the described syntax error.
    Malformed(usize, &'static str),
}

impl fmt::Display for ScrapeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ResponseTooLarge => {
                write!(f, "the response is larger than {RESPONSE_BYTES_MAX} bytes")
            }
            Self::LineTooLong(line) => {
                write!(f, "line {line} is longer than {LINE_BYTES_MAX} bytes")
            }
            Self::TooManySeries => write!(
                f,
                "more than {SERIES_MAX} series have a name that a trigger uses"
            ),
            Self::Full => write!(f, "{SamplesFull}"),
            Self::Malformed(line, problem) => write!(f, "line {line}: {problem}"),
        }
    }
}

impl std::error::Error for ScrapeError {}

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
            let (line, rest) = (&bytes[..end], &bytes[end + 1..]);
            if self.partial.is_empty() {
                self.read_line(line)?;
            } else {
                self.extend_partial(line)?;
                let line = std::mem::take(&mut self.partial);
                self.read_line(&line)?;
            }
            bytes = rest;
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
        let name = &line[..line
            .iter()
            .position(|byte| b"{ \t".contains(byte))
            .unwrap_or(line.len())];
        let Some(name) = str::from_utf8(name)
            .ok()
            .filter(|name| self.wanted.contains(*name))
        else {
            return Ok(());
        };
        if self.readings.len() == SERIES_MAX {
            return Err(ScrapeError::TooManySeries);
        }
        self.kept_bytes += 2 * size_of::<MetricValue>() + line.len();
        if self.kept_bytes > self.kept_bytes_max {
            return Err(ScrapeError::Full);
        }
        let malformed = |problem| ScrapeError::Malformed(self.lines, problem);
        let rest =
            str::from_utf8(&line[name.len()..]).map_err(|_invalid| malformed("is not UTF-8"))?;
        let (labels, value) = read_series(rest).map_err(malformed)?;
        self.readings.push(MetricValue {
            metric: name.to_owned(),
            labels,
            value,
        });
        Ok(())
    }
}

/// Parses the labels and value after a metric's name. A timestamp is ignored: samples get the time
/// of the scrape.
fn read_series(text: &str) -> Result<(Labels, f64), &'static str> {
    let mut rest = text.trim_start();
    let mut labels = Vec::new();
    if let Some(inner) = rest.strip_prefix('{') {
        rest = inner.trim_start();
        while !rest.starts_with('}') {
            let (name, after) = rest.split_once('=').ok_or("a label has no `=`")?;
            let (value, after) = read_label_value(after.trim_start())?;
            labels.push((name.trim_end(), value));
            let after = after.trim_start();
            rest = match after.strip_prefix(',') {
                Some(next) => next.trim_start(),
                None if after.starts_with('}') => after,
                None => return Err("a label is not followed by `,` or `}`"),
            };
        }
        rest = &rest[1..];
    }
    let is_name = |name: &str| {
        let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
        name.chars().all(is_part)
            && !name.starts_with(|c: char| c.is_ascii_digit())
            && !name.is_empty()
    };
    if !labels.iter().all(|(name, _)| is_name(name)) {
        return Err("the name of a label is invalid");
    }
    let labels = Labels::new(labels).ok_or("a label occurs twice or contains a NUL character")?;
    let mut words = rest.split_ascii_whitespace();
    let value = words
        .next()
        .and_then(|word| word.parse().ok())
        .ok_or("the value is not a number")?;
    // `#` starts an exemplar of OpenMetrics.
    let is_number = |word: &str| word.parse::<f64>().is_ok();
    match words.next() {
        Some(word) if !word.starts_with('#') && !is_number(word) => {
            Err("the timestamp is not a number")
        }
        Some(word)
            if is_number(word) && words.next().is_some_and(|next| !next.starts_with('#')) =>
        {
            Err("text follows the timestamp")
        }
        _ => Ok((labels, value)),
    }
}

/// Returns the value and what follows its closing quote.
fn read_label_value(text: &str) -> Result<(String, &str), &'static str> {
    let text = text
        .strip_prefix('"')
        .ok_or("the value of a label has no opening quote")?;
    let mut value = String::new();
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return Ok((value, &text[at + 1..])),
            '\\' => match characters.next() {
                Some((_, 'n')) => value.push('\n'),
                Some((_, escaped @ ('"' | '\\'))) => value.push(escaped),
                // As in Prometheus.
                Some((_, other)) => value.extend(['\\', other]),
                None => break,
            },
            _ => value.push(character),
        }
    }
    Err("the value of a label has no closing quote")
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SamplesFull;

impl fmt::Display for SamplesFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the memory budget is exceeded: use fewer series or shorter ranges, or raise the memory limit")
    }
}

impl std::error::Error for SamplesFull {}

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
        readings: Vec<MetricValue>,
    ) -> Result<(), SamplesFull> {
        if at >= self.expire_at {
            self.expire(at);
            self.expire_at = at + self.window / 8;
        }
        let own_labels = |labels: &Labels| {
            instance.map_or_else(|| labels.clone(), |name| labels.with_instance(name))
        };
        let readings: Vec<MetricValue> = readings
            .into_iter()
            .map(|reading| MetricValue {
                labels: own_labels(&reading.labels),
                ..reading
            })
            .collect();
        let is_known = |reading: &MetricValue| {
            self.series
                .get(&reading.metric)
                .is_some_and(|series| series.contains_key(&reading.labels))
        };
        let added = readings.iter().map(|reading| {
            SAMPLE_BYTES
                + if is_known(reading) {
                    0
                } else {
                    series_bytes(&reading.metric, &reading.labels)
                }
        });
        if self.bytes + added.sum::<usize>() > self.bytes_max {
            return Err(SamplesFull);
        }
        let at_millis = millis(at);
        for MetricValue {
            metric,
            labels,
            value,
        } in readings
        {
            let bytes = series_bytes(&metric, &labels);
            let samples = self
                .series
                .entry(metric)
                .or_default()
                .entry(labels)
                .or_default();
            if samples.is_empty() {
                self.bytes += bytes;
            }
            if samples.back().is_none_or(|last| last.at_millis < at_millis) {
                samples.push_back(Sample { at_millis, value });
                self.bytes += SAMPLE_BYTES;
            }
        }
        Ok(())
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
        self.series
            .get(metric)
            .into_iter()
            .flatten()
            .map(move |(labels, samples)| {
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

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
