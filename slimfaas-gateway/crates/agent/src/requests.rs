//! Decides which of the requests that the kernel has sampled come from monitors. Pure.
//!
//! The kernel counts a sampled request as busy, but leaves the time of its use to this module.
//! Samples may contain credentials, so only the method, the path and the client's program are
//! reported.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_ebpf::contract::{RequestSlot, SAMPLES_MAX, SAMPLES_PER_CALLER, SampledRequest};
use slimfaas_model::access::path::RequestPath;
use slimfaas_model::example::{UseState, describe_call};
use slimfaas_model::monitor::{MonitorRules, SCRAPE_HEADER};

use crate::connections::{CallerCounts, CallerKey, CallerUse, CallerUses, open_count};
use crate::limits::largest_holder;
use crate::observed::CgroupId;

/// Maximum number of header fields that are examined.
const FIELDS_MAX: usize = 64;
/// One pod's share of the kernel's samples between two readings.
const KEPT_PER_POD: u32 = SAMPLES_PER_CALLER;
/// Unanswered requests of one caller that stay sampled although they are use, so that they can be
/// named, and a new `SlimFaas/NoWake` applies to them.
const STREAMS_PER_CALLER: u32 = SAMPLES_PER_CALLER / 2;
/// Number of samples from which namespaces compete for the kernel's map.
const CROWDED_SAMPLES: usize = SAMPLES_MAX as usize / 4 * 3;

/// A GET, HEAD or POST request on a direct connection.
pub(crate) struct RequestSample {
    pub(crate) slot: RequestSlot,
    pub(crate) caller: CallerKey,
    pub(crate) request: SampledRequest,
    /// The first bytes of the request.
    pub(crate) head: Vec<u8>,
}

/// The consequences of a reading of samples.
#[derive(Default)]
pub(crate) struct ClassifiedSamples {
    /// The samples to remove. If its request is unanswered, the kernel then counts that as use.
    pub(crate) finished: Vec<RequestSlot>,
    /// The pods that have exceeded their share.
    pub(crate) crowded: BTreeSet<CgroupId>,
    /// Each caller's oldest unanswered request that is use, or else its latest one.
    pub(crate) uses: CallerUses,
}

/// Corrects `counts` by `samples`, which must be read later, and be sorted by their start.
/// `read_during` spans the reading of the counts, in nanoseconds of `CLOCK_MONOTONIC`.
pub(crate) fn classify<'a>(
    samples: &[RequestSample],
    counts: &mut CallerCounts,
    read_during: &RangeInclusive<u64>,
    rules_of: impl Fn(CgroupId) -> Option<&'a MonitorRules>,
) -> ClassifiedSamples {
    let mut classified = ClassifiedSamples::default();
    let mut kept = BTreeMap::<CgroupId, u32>::new();
    let mut streams = BTreeMap::<_, u32>::new();
    let has_room = samples.len() < CROWDED_SAMPLES / 2;

    for RequestSample {
        slot,
        caller,
        request,
        head,
    } in samples
    {
        if request.began_at > *read_during.end() {
            continue;
        }

        let counts = counts
            .entry(slot.pod)
            .or_default()
            .entry(*caller)
            .or_default();
        let is_unanswered = request.ended_at == 0;
        let is_monitor = rules_of(slot.pod).is_some_and(|rules| is_monitor(head, rules));
        if !is_monitor || request.is_counted == 0 {
            counts.used_at = counts.used_at.max(request.began_at).max(request.ended_at);

            let is_open = is_unanswered && request.is_counted != 0 && open_count(counts.open) > 0;
            let streams = streams.entry((slot.pod, slot.caller)).or_default();
            if is_open && has_room && *streams < STREAMS_PER_CALLER {
                *streams += 1;
            } else {
                classified.finished.push(*slot);
            }

            let key = (slot.pod, *caller);
            let earlier = classified.uses.get(&key);
            if earlier.is_none_or(|earlier| earlier.state == UseState::Ended) {
                let used = CallerUse {
                    state: if is_open {
                        UseState::Open
                    } else {
                        UseState::Ended
                    },
                    at: Duration::from_nanos(request.began_at.max(request.ended_at)),
                    request: describe(head).unwrap_or_default(),
                };
                classified.uses.insert(key, used);
            }
            continue;
        }

        if is_unanswered || request.ended_at >= *read_during.start() {
            counts.idle = counts.idle.wrapping_add(1);
        }

        let kept = kept.entry(slot.pod).or_default();
        if !is_unanswered {
            classified.finished.push(*slot);
        } else if *kept < KEPT_PER_POD {
            *kept += 1;
        } else {
            classified.finished.push(*slot);
            classified.crowded.insert(slot.pod);
        }
    }
    classified
}

/// Returns the namespace with the most samples, given that of each, if the map is about to be full.
pub(crate) fn crowding_namespace<'a>(
    namespaces: impl Iterator<Item = &'a Arc<str>>,
) -> Option<&'a Arc<str>> {
    largest_holder(namespaces.map(|namespace| (namespace, 1)), CROWDED_SAMPLES)
}

/// Returns `None` if the head ends within the path, or has a whole URL, which may hold a password.
fn describe(head: &[u8]) -> Option<String> {
    let line = head.utf8_chunks().next()?.valid().lines().next()?;
    let (method, target) = line.split_once(' ')?;
    let (path, _rest) = target.split_once([' ', '?', '#'])?;
    if !path.starts_with('/') {
        return None;
    }

    // The complete lines of a truncated head are parsed too.
    let mut fields = [httparse::EMPTY_HEADER; FIELDS_MAX];
    let user_agent = match httparse::Request::new(&mut fields).parse(head) {
        Ok(_) => find_field(&fields, "user-agent"),
        Err(_) => None,
    };
    Some(describe_call(method, path, user_agent))
}

fn find_field<'a>(fields: &[httparse::Header<'a>], name: &str) -> Option<&'a [u8]> {
    let mut fields = fields.iter();
    let field = fields.find(|field| field.name.eq_ignore_ascii_case(name))?;
    Some(field.value)
}

fn is_monitor(head: &[u8], rules: &MonitorRules) -> bool {
    let mut fields = [httparse::EMPTY_HEADER; FIELDS_MAX];
    let mut request = httparse::Request::new(&mut fields);
    // The complete lines of a truncated head are parsed too.
    let (Ok(_), Some("GET" | "HEAD"), Some(target)) =
        (request.parse(head), request.method, request.path)
    else {
        return false;
    };

    let path = target.split_once('?').map_or(target, |(path, _query)| path);
    let listed = rules.find(
        || RequestPath::new(path),
        || find_field(&fields, "user-agent"),
    );
    listed.is_some() || find_field(&fields, SCRAPE_HEADER).is_some()
}

#[cfg(test)]
mod tests {
    use slimfaas_ebpf::contract::CallerConnections;
    use slimfaas_model::access::path::PathPrefix;
    use slimfaas_model::monitor::UserAgentRule;

    use super::*;

    const CHECK: &str = "GET /health HTTP/1.1\r\n\r\n";
    const VISIT: &str = "GET / HTTP/1.1\r\n\r\n";

    #[test]
    fn describes_the_program_of_a_truncated_head() {
        let head = b"GET /?key HTTP/1.1\r\nUser-Agent: Uptime-Kuma/2\r\nCookie: trunc";
        assert_eq!(describe(head).as_deref(), Some("GET / (Uptime-Kuma)"));
    }

    fn rules() -> MonitorRules {
        MonitorRules {
            paths: vec![PathPrefix::new("/health")],
            user_agents: vec![UserAgentRule {
                part: "kuma".to_owned(),
                path: None,
            }],
        }
    }

    fn sample(head: &str, began_at: u64, ended_at: u64) -> RequestSample {
        RequestSample {
            slot: RequestSlot::default(),
            caller: CallerKey::UNTRACKED,
            request: SampledRequest {
                began_at,
                ended_at,
                is_counted: 1,
                ..SampledRequest::default()
            },
            head: head.into(),
        }
    }

    /// Classifies samples against counts that were read between the times 10 and 20.
    fn classified(samples: &[RequestSample]) -> (CallerConnections, ClassifiedSamples) {
        let rules = rules();
        let mut counts = CallerCounts::new();
        let classified = classify(samples, &mut counts, &(10..=20), |_| Some(&rules));

        let counts = counts.into_values().flat_map(BTreeMap::into_values).next();
        (counts.unwrap_or_default(), classified)
    }

    #[test]
    fn recognizes_listed_requests_and_scrapes() {
        for (head, expected) in [
            (CHECK, true),
            ("HEAD /health/live?full HTTP/1.0\r\n\r\n", true),
            (
                "GET / HTTP/1.1\r\nUser-Agent: Uptime-Kuma\r\nCookie: trunc",
                true,
            ),
            (
                "GET /m HTTP/1.1\r\nX-Prometheus-Scrape-Timeout-Seconds: 9\r\n\r\n",
                true,
            ),
            (VISIT, false),
            ("POST /health HTTP/1.1\r\n\r\n", false),
            ("GET /healthy HTTP/1.1\r\nReferer: kuma\r\n\r\n", false),
            ("GET /health/../cart HTTP/1.1\r\n\r\n", false),
            ("GET /health", false),
            ("GET /health\r\n", false),
        ] {
            assert_eq!(is_monitor(head.as_bytes(), &rules()), expected, "{head}");
        }
    }

    #[test]
    fn a_check_is_excused_only_if_the_counts_may_include_it() {
        for (sample, idle, used_at, finished) in [
            (sample(CHECK, 1, 0), 1, 0, 0),
            (sample(CHECK, 1, 25), 1, 0, 1),
            (sample(CHECK, 1, 5), 0, 0, 1),
            (sample(CHECK, 21, 0), 0, 0, 0),
            (sample(VISIT, 1, 0), 0, 1, 1),
            (sample(VISIT, 1, 5), 0, 5, 1),
        ] {
            let request = sample.request;
            let (counts, classified) = classified(&[sample]);

            let found = (counts.idle, counts.used_at, classified.finished.len());
            assert_eq!(found, (idle, used_at, finished), "{request:?}");
        }
    }

    #[test]
    fn the_namespace_with_the_most_samples_gives_way_before_the_map_is_full() {
        let [shop, evil]: [Arc<str>; 2] = ["shop".into(), "evil".into()];
        let flood = || std::iter::repeat_n(&evil, CROWDED_SAMPLES - 1);

        assert_eq!(crowding_namespace(flood()), None);
        assert_eq!(crowding_namespace(flood().chain([&shop])), Some(&evil));
    }

    #[test]
    fn a_pod_keeps_only_its_share_of_unanswered_checks() {
        let samples: Vec<_> = (0..KEPT_PER_POD + 3).map(|_| sample(CHECK, 1, 0)).collect();

        let (_, classified) = classified(&samples);

        assert_eq!(classified.finished.len(), 3);
        assert_eq!(classified.crowded, [0].into());
    }

    #[test]
    fn the_oldest_streams_stay_sampled_so_that_a_new_rule_reaches_them() {
        let samples: Vec<_> = (1..=u64::from(STREAMS_PER_CALLER) + 1)
            .map(|at| sample(&format!("GET /health/{at}?key HTTP/1.1\r\n\r\n"), at, 0))
            .collect();
        let caller = CallerKey::UNTRACKED;
        let mut counts = CallerCounts::new();
        counts.entry(0).or_default().entry(caller).or_default().open = 5;

        let unlisted = classify(&samples, &mut counts, &(10..=20), |_| None);
        assert_eq!(unlisted.finished.len(), 1);
        assert_eq!(unlisted.uses[&(0, caller)].request, "GET /health/1");

        let (counts, listed) = classified(&samples[..4]);
        assert_eq!(counts.idle, 4);
        assert!(listed.uses.is_empty());
    }
}
