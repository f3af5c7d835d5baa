//! A query, in the first line, and the scraped metrics after it are evaluated or rejected.

use std::time::Duration;

use slimfaas_scaler::triggers::samples::{Samples, ScrapeParser};
use slimfaas_scaler::triggers::{eval, promql};

const LOOK_BACK: Duration = Duration::from_secs(15);
/// Time of the evaluation; the metrics are scraped once per second before it.
const EVALUATION_SECOND: u64 = 4;

/// Checks that a query yields a finite, non-negative value or an error. Returns `None` if the query
/// or the metrics are rejected before the evaluation.
pub fn check(bytes: &[u8]) -> Option<()> {
    let query_len = bytes
        .iter()
        .position(|byte| *byte == b'\n')
        .unwrap_or(bytes.len());
    let (query_line, response) = bytes.split_at(query_len);
    let query = promql::parse(&String::from_utf8_lossy(query_line)).ok()?;

    // The result must not depend on how the response is split into chunks.
    let whole = ScrapeParser::new(&query.metrics)
        .push(response)
        .and_then(ScrapeParser::finish);
    let (front, back) = response.split_at(response.len() / 2);
    let chunked = ScrapeParser::new(&query.metrics)
        .push(front)
        .and_then(|parser| parser.push(back))
        .and_then(ScrapeParser::finish);
    // As text, because NaN is not equal to itself.
    assert_eq!(format!("{whole:?}"), format!("{chunked:?}"));

    let readings = whole.ok()?;
    let mut samples = Samples::new(query.range.max(LOOK_BACK));
    // Record several scrapes, so that range functions such as `rate` have data.
    for second in 1..EVALUATION_SECOND {
        samples
            .record(Duration::from_secs(second), Some("pod"), readings.clone())
            .expect("a few scrapes stay within the sample limit");
    }

    let now = Duration::from_secs(EVALUATION_SECOND);
    if let Ok(value) = eval::evaluate(&query, &samples, now, LOOK_BACK) {
        assert!(value.is_finite() && value >= 0.0);
    }
    Some(())
}
