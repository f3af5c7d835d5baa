//! Metrics of body files: the large bodies of queued requests.

use prometheus::proto::MetricFamily;
use slimfaas_model::stats::BodyState;

use super::{counter, counters, gauge, gauges};

pub(super) fn families(bodies: &BodyState) -> [MetricFamily; 8] {
    let number = |value: u64| vec![gauge(&[], i64::try_from(value).unwrap_or(i64::MAX))];
    let refused = bodies.refused.iter().map(|(reason, count)| counter(&[("reason", reason)], *count));
    [
        gauges("slimfaas_bodies", "Body files of queued requests on this gateway.", number(bodies.files)),
        gauges("slimfaas_bodies_bytes", "Total size of the body files.", number(bodies.bytes)),
        gauges(
            "slimfaas_bodies_missing",
            "Body files that this gateway lacks and fetches from peers.",
            number(bodies.missing),
        ),
        counters(
            "slimfaas_bodies_uploaded_total",
            "Bodies that clients sent to this gateway and that were stored.",
            vec![counter(&[], bodies.stored)],
        ),
        counters(
            "slimfaas_bodies_refused_total",
            "Bodies that clients sent to this gateway and that were not stored, by reason.",
            refused.collect(),
        ),
        counters(
            "slimfaas_bodies_repaired_total",
            "Body files that this gateway fetched from peers.",
            vec![counter(&[], bodies.repaired)],
        ),
        counters(
            "slimfaas_bodies_damaged_total",
            "Corrupt body files, found locally or received from peers.",
            vec![counter(&[], bodies.corrupt)],
        ),
        counters(
            "slimfaas_bodies_swept_total",
            "Bodies that belonged to no queued request any more and were removed.",
            vec![counter(&[], bodies.swept)],
        ),
    ]
}
