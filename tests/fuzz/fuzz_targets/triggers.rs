//! A trigger's query in the first line, and what a pod answers to the scrape: parsed and evaluated, or rejected.
#![no_main]

use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use slimfaas_scaler::triggers::samples::{Samples, ScrapeParser};
use slimfaas_scaler::triggers::{eval, promql};

const LOOK_BACK: Duration = Duration::from_secs(15);

fuzz_target!(|bytes: &[u8]| {
    let end = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len());
    let (line, response) = bytes.split_at(end);
    let Ok(query) = promql::parse(&String::from_utf8_lossy(line)) else { return };
    let whole = ScrapeParser::new(&query.metrics).push(response).and_then(ScrapeParser::finish);
    let (first, second) = response.split_at(response.len() / 2);
    let parser = ScrapeParser::new(&query.metrics).push(first).and_then(|parser| parser.push(second));
    // As text, because NaN is not equal to itself.
    assert_eq!(format!("{whole:?}"), format!("{:?}", parser.and_then(ScrapeParser::finish)));
    let Ok(readings) = whole else { return };
    let mut samples = Samples::new(query.range.max(LOOK_BACK));
    for second in 1..4 {
        samples.record(Duration::from_secs(second), Some("pod"), readings.clone()).expect("there is space for a few");
    }
    if let Ok(value) = eval::evaluate(&query, &samples, Duration::from_secs(4), LOOK_BACK) {
        assert!(value.is_finite() && value >= 0.0);
    }
});
