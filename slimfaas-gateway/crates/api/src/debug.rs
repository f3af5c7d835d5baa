//! Queries over the samples that scaling triggers use, in the format of SlimFaas (.NET).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The response of `GET /debug/store`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SampleStoreStatus {
    /// Names of the metrics that triggers read.
    pub requested_metric_names: BTreeSet<String>,
    /// Number of stored series.
    pub series_count: usize,
    /// Number of samples in the longest series.
    pub timestamp_buckets: usize,
    /// Number of samples in all series.
    pub total_points: usize,
}

/// The body of a 400 from `POST /debug/promql/eval`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct QueryFailure {
    /// The reason why the query has no value.
    pub error: String,
}
