//! Read access to the scraped samples, for debugging triggers. A query never changes what is
//! scraped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::Tick;

use super::memory::TriggerMemory;
use crate::triggers::eval::{self, EvalError};
use crate::triggers::promql::{self, Query, QueryError};
use crate::triggers::samples::Samples;

/// Maximum size in bytes of the samples that one query reads. They are copied, so that the scraper
/// does not wait for the evaluation.
const COPIED_BYTES_MAX: usize = 2 << 20;

/// A handle to the samples of all functions. Only the gateway that scales has any. Cheap to clone.
#[derive(Clone, Default)]
pub struct SampleReader(Arc<Mutex<BTreeMap<FunctionId, SharedMemory>>>);

/// Expires when the scraper stops following the function.
type SharedMemory = Weak<Mutex<TriggerMemory>>;

/// The amount of stored samples.
#[derive(Debug, Default)]
pub struct SampleCounts {
    /// Names of the metrics that triggers use.
    pub metrics: BTreeSet<String>,
    /// Number of series.
    pub series: usize,
    /// Number of samples in all series.
    pub samples: usize,
    /// Number of samples in the longest series.
    pub longest: usize,
}

/// The reason why [`SampleReader::evaluate`] has no result.
#[derive(Debug, thiserror::Error)]
pub enum SampleQueryError {
    /// The query is malformed or unsupported.
    #[error(transparent)]
    Invalid(#[from] QueryError),
    /// The query's metrics have too many samples.
    #[error(
        "the query reads more than {} bytes of samples: name one function, or fewer metrics",
        COPIED_BYTES_MAX
    )]
    TooManySamples,
    /// The source is not scraped by this gateway.
    #[error("the gateway scrapes no such source: check the function's triggers")]
    UnknownSource,
    /// The result is not a finite number.
    #[error("{0} (the gateway has samples only of the metrics that triggers use)")]
    NoValue(EvalError),
}

impl SampleReader {
    /// Makes the samples of a function readable until the returned value is dropped.
    pub(super) fn share(
        &self,
        function: &FunctionId,
        memory: TriggerMemory,
    ) -> Arc<Mutex<TriggerMemory>> {
        let memory = Arc::new(Mutex::new(memory));
        let mut all = self.0.lock();
        all.retain(|_, shared| shared.strong_count() > 0);
        all.insert(function.clone(), Arc::downgrade(&memory));
        memory
    }

    fn memory(&self, function: &FunctionId) -> Option<Arc<Mutex<TriggerMemory>>> {
        self.0.lock().get(function)?.upgrade()
    }

    /// Evaluates a PromQL query at `at`, over what `functions` have from `source`; `None` stands
    /// for their pods and queues. Placeholders are replaced if there is exactly one function.
    /// Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the query is invalid, exceeds a limit, or has no finite result, and if the source
    /// is unknown.
    pub fn evaluate(
        &self,
        query: &str,
        functions: &[FunctionId],
        source: Option<String>,
        at: Tick,
    ) -> Result<f64, SampleQueryError> {
        let text = match functions {
            [only] => promql::replace_placeholders(query, &only.name, &only.namespace),
            _ => query.to_owned(),
        };
        let query = promql::parse(&text)?;
        let (samples, look_back) = self.copy_samples(&query, functions, source)?;

        match eval::evaluate(&query, &samples, Duration::from_millis(at.0), look_back) {
            // Only triggers reject negative numbers.
            Err(EvalError::Unusable(value)) if value.is_finite() => Ok(value),
            result => result.map_err(SampleQueryError::NoValue),
        }
    }

    /// Copies the samples that a query reads from the named `source`, or from the functions' pods
    /// without one. Also returns the longest look-back time of these functions.
    fn copy_samples(
        &self,
        query: &Query,
        functions: &[FunctionId],
        source: Option<String>,
    ) -> Result<(Samples, Duration), SampleQueryError> {
        let mut samples = Samples::new(query.range);
        samples.set_limit(COPIED_BYTES_MAX);
        let mut look_back = Duration::ZERO;
        let mut is_source_known = false;

        for memory in functions.iter().filter_map(|id| self.memory(id)) {
            let memory = memory.lock();
            let Some(scraped) = memory.sources.get(&source) else {
                continue;
            };
            samples
                .copy_from(&scraped.samples, &query.metrics)
                .map_err(|_full| SampleQueryError::TooManySamples)?;
            look_back = look_back.max(memory.look_back);
            is_source_known = true;
        }

        // A name that no function uses is a mistake, whereas pods may just have no samples.
        if source.is_some() && !is_source_known {
            return Err(SampleQueryError::UnknownSource);
        }
        Ok((samples, look_back))
    }

    /// Counts the samples of `functions`, from all sources. Blocks.
    pub fn count(&self, functions: &[FunctionId]) -> SampleCounts {
        let mut counts = SampleCounts::default();
        for memory in functions.iter().filter_map(|id| self.memory(id)) {
            for source in memory.lock().sources.values() {
                counts.metrics.extend(source.metrics.iter().cloned());
                for length in source.samples.lengths() {
                    counts.series += 1;
                    counts.samples += length;
                    counts.longest = counts.longest.max(length);
                }
            }
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_config::annotations;

    use super::*;
    use crate::scraper::memory::MetricsOrigin;
    use crate::triggers::samples::{Labels, MetricValue};

    /// Shares a function whose pod has served `series` series of the metric `rps`, each with the
    /// value 1.
    fn scraped(reader: &SampleReader, id: &FunctionId, series: usize) -> Arc<Mutex<TriggerMemory>> {
        let scale = r#"{"Triggers":[{"Query":"sum(rps)","Threshold":1}]}"#;
        let (spec, _) = annotations::parse(&BTreeMap::from([(
            "SlimFaas/Scale".to_owned(),
            scale.to_owned(),
        )]));
        let mut memory =
            TriggerMemory::new(id, spec.scale.as_ref().unwrap(), Duration::from_secs(5));

        let labels =
            (0..series).map(|number| Labels::new([("number", number.to_string())]).unwrap());
        let values = labels.map(|labels| MetricValue {
            metric: "rps".to_owned(),
            labels,
            value: 1.0,
        });
        memory.record(
            MetricsOrigin::Pod(&id.name),
            Tick(1000),
            Ok(values.collect()),
        );
        reader.share(id, memory)
    }

    fn sum(reader: &SampleReader, functions: &[FunctionId]) -> Result<f64, SampleQueryError> {
        reader.evaluate("sum(rps)", functions, None, Tick(2000))
    }

    #[test]
    fn reads_only_the_given_functions_within_the_limit() {
        let reader = SampleReader::default();
        let ids = ["a", "b", "large"].map(|name| FunctionId::new("shop", name));
        let held = [
            scraped(&reader, &ids[0], 1),
            scraped(&reader, &ids[1], 2),
            scraped(&reader, &ids[2], 9000),
        ];

        assert_eq!(sum(&reader, &ids[..1]).unwrap(), 1.0);
        assert_eq!(sum(&reader, &ids[..2]).unwrap(), 3.0);
        assert_eq!(reader.count(&ids[..2]).series, 3);

        let too_large = sum(&reader, &ids);
        assert!(matches!(too_large, Err(SampleQueryError::TooManySamples)));

        drop(held);
        let expired = sum(&reader, &ids);
        assert!(matches!(expired, Err(SampleQueryError::NoValue(_))));
    }
}
