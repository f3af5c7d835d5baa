//! Serves the dashboard with mock data, for screenshots and for states that a small cluster does
//! not reach.

use std::path::Path;

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, Reply, ok};

/// Minutes ago, replicas requested and ready, and 1 if one cannot start.
pub(super) type Step = (f64, u32, u32, u32);

pub(super) struct Example {
    pub(super) name: String,
    pub(super) state: &'static str,
    pub(super) reason: String,
    pub(super) steps: &'static [Step],
    /// Requests per second, p95 in milliseconds, ratio of errors.
    pub(super) traffic: (f64, Option<u32>, f64),
    /// Queued requests: ready, dead, and the age of the oldest.
    pub(super) queue: (u32, u32, Option<u32>),
    /// Duration of the last cold start, in milliseconds.
    pub(super) cold_start: f64,
}

const fn example(
    state: &'static str,
    steps: &'static [Step],
    traffic: (f64, Option<u32>, f64),
    queue: (u32, u32, Option<u32>),
    cold_start: f64,
) -> Example {
    Example {
        name: String::new(),
        state,
        reason: String::new(),
        steps,
        traffic,
        queue,
        cold_start,
    }
}

const IDLE: (f64, Option<u32>, f64) = (0.0, None, 0.0);
const EMPTY: (u32, u32, Option<u32>) = (0, 0, None);

/// The functions of a shop.
#[rustfmt::skip]
const SHOP: &[(&str, &str, Example)] = &[
    ("invoices", "3 dead letters: replay or delete. Last request 2 min ago, by shop/checkout. Sleeps in 3 min unless called.",
        example("Attention", &[(60.0, 1, 1, 0), (44.0, 0, 0, 0), (26.0, 1, 0, 0), (25.6, 1, 1, 0)], (2.1, Some(84), 0.031), (0, 3, None), 2400.0)),
    ("reports", "Cannot start for 11 min: image example/reports:2.4 not found. 4 requests wait.",
        example("Attention", &[(60.0, 0, 0, 0), (38.0, 1, 1, 0), (31.0, 0, 0, 0), (11.0, 1, 0, 1)], (0.1, None, 1.0), (4, 0, Some(640)), 1900.0)),
    ("thumbnails", "1 of 4 replicas are ready, the others start.",
        example("Starting", &[(60.0, 0, 0, 0), (49.0, 1, 1, 0), (41.0, 0, 0, 0), (4.0, 1, 0, 0), (3.6, 1, 1, 0), (1.2, 4, 1, 0)], (3.4, Some(910), 0.0), (1204, 0, Some(42)), 1600.0)),
    ("catalog", "Busy: 5 requests in flight.",
        example("Awake", &[(60.0, 1, 1, 0), (52.0, 2, 1, 0), (51.5, 2, 2, 0), (33.0, 3, 2, 0), (32.4, 3, 3, 0), (17.0, 5, 3, 0), (16.2, 5, 5, 0), (8.0, 3, 3, 0)], (118.0, Some(41), 0.001), EMPTY, 1800.0)),
    ("checkout", "Busy: 2 requests in flight.",
        example("Awake", &[(60.0, 1, 1, 0), (33.0, 2, 1, 0), (32.2, 2, 2, 0)], (61.0, Some(62), 0.002), EMPTY, 2100.0)),
    ("prices", "Up because checkout depends on it and is in use.",
        example("Awake", &[(60.0, 1, 1, 0)], (61.0, Some(9), 0.0), EMPTY, 900.0)),
    ("recommendations", "Last request 3 min ago, by monitoring/prober. Sleeps in 1 min unless called.",
        example("Awake", &[(60.0, 0, 0, 0), (14.0, 1, 0, 0), (13.8, 1, 1, 0)], (0.0, Some(130), 0.0), EMPTY, 6200.0)),
    ("geocoder", "Asleep for 23 min. Wakes on the next request.",
        example("Asleep", &[(60.0, 0, 0, 0), (37.0, 1, 0, 0), (36.6, 1, 1, 0), (23.0, 0, 0, 0)], IDLE, EMPTY, 3700.0)),
    ("newsletter", "Asleep for 19 h. Wakes on the next request.",
        example("Asleep", &[(60.0, 0, 0, 0)], IDLE, EMPTY, 1200.0)),
    ("pdf-export", "Asleep for 34 min. Wakes on the next request.",
        example("Asleep", &[(60.0, 1, 1, 0), (34.0, 0, 0, 0)], IDLE, EMPTY, 4400.0)),
    ("translations", "Asleep for 12 min. Wakes on the next request.",
        example("Asleep", &[(60.0, 0, 0, 0), (55.0, 1, 1, 0), (48.0, 0, 0, 0), (19.0, 1, 0, 0), (18.8, 1, 1, 0), (12.0, 0, 0, 0)], IDLE, EMPTY, 2000.0)),
];

pub(super) fn shop() -> Vec<Example> {
    let named = |(name, reason, example): &(&str, &str, Example)| Example {
        name: (*name).to_owned(),
        reason: (*reason).to_owned(),
        ..*example
    };
    SHOP.iter().map(named).collect()
}

impl Example {
    fn object(&self) -> Value {
        let (_, requested, ready, _) = self.steps.last().copied().unwrap_or_default();
        let steps = self
            .steps
            .iter()
            .map(|(ago, requested, ready, failing)| json!([ago * 60.0, requested, ready, failing]));
        let pod = |index| json!({ "Name": format!("{}-7c9d-x{index}kq", self.name), "Status": "Running", "Ready": index < ready });
        let parts = [
            ("decision", 0.4),
            ("scale", 6.8),
            ("scheduled", 31.0),
            ("started", self.cold_start * 0.4),
        ];
        let rest = self.cold_start - parts.iter().map(|(_, time)| time).sum::<f64>();
        let parts = parts
            .into_iter()
            .chain([("listening", rest - 0.2), ("forwarded", 0.2)]);
        let (rate, p95, errors) = self.traffic;
        let (waiting, dead, oldest) = self.queue;
        json!({
            "Name": self.name, "Namespace": "shop", "NumberReady": ready, "NumberRequested": requested,
            "PodType": "Deployment", "Visibility": "Public", "ReplicasMin": 0, "ReplicasAtStart": 1,
            "TimeoutSecondBeforeSetReplicasMin": 300, "NumberParallelRequest": 10, "NumberParallelRequestPerPod": 10,
            "SubscribeEvents": [], "PathsStartWithVisibility": [], "DependsOn": [],
            "Pods": (0..requested).map(pod).collect::<Vec<_>>(),
            "State": self.state, "Reason": self.reason, "RequestsPerSecond": rate, "ErrorRatio": errors,
            "P95Milliseconds": p95, "Steps": steps.collect::<Vec<_>>(), "Image": format!("example/{}:2.4", self.name),
            "LastColdStart": { "Milliseconds": self.cold_start, "OwnMilliseconds": 0.6,
                "Parts": parts.map(|(name, time)| json!({ "Name": name, "Milliseconds": time })).collect::<Vec<_>>() },
            "Queue": { "Ready": waiting, "Running": 0, "Waiting": 0, "Dead": dead, "OldestSeconds": oldest,
                "Bytes": waiting * 270_000 + dead * 4000, "Paused": false,
                "Postponed": 0, "Delayed": 0, "Blocked": 0, "Results": 0, "IdempotencyKeys": 0 },
            "Problems": [],
        })
    }
}

fn state(functions: &[Example]) -> Value {
    let edge = |source, target, rate: f64| json!({ "Source": source, "Target": format!("shop/{target}"), "RequestsPerSecond": rate, "ErrorRatio": 0.0, "LastSeconds": 0 });
    let gateway = |index| {
        json!({ "Name": format!("slimfaas-{index}"), "Role": if index == 1 { "Leader" } else { "Follower" },
        "IsSelf": index == 0, "Log": 48_201, "Behind": 0, "DiskUsed": 0.21, "Callers": "kernel", "SilentSeconds": 0 })
    };
    let requests = [
        142, 138, 151, 149, 160, 171, 166, 158, 163, 174, 189, 201, 196, 187, 192, 205, 214, 228,
        241, 236, 222, 217, 231, 246,
    ];
    let edges = [
        edge("outside", "catalog", 19.0),
        edge("shop/web", "catalog", 96.0),
        edge("shop/web", "checkout", 61.0),
        edge("shop/catalog", "prices", 57.0),
        edge("shop/checkout", "prices", 4.0),
        edge("shop/checkout", "invoices", 2.1),
    ];
    json!({
        "Functions": functions.iter().map(Example::object).collect::<Vec<_>>(), "Jobs": [],
        "Edges": edges, "Gateways": (0..3).map(gateway).collect::<Vec<_>>(),
        "Summary": { "Functions": functions.len(), "Ready": functions.len().min(6), "Attention": functions.len().min(2),
            "RequestsPerSecond": 246, "InsideRatio": 0.78, "P95Milliseconds": 62, "ErrorRatio": 0.002, "Errors": 29,
            "ColdStarts": 4, "Queued": 1208, "OldestSeconds": 640, "DeadLetters": 3, "SavedPodHours": 112,
            "AsleepRatio": 0.71, "Requests": requests },
        "Access": "Administrator", "Version": "0.1.0",
    })
}

/// Returns the history that is shown for every function.
fn history() -> Value {
    let now = std::time::SystemTime::UNIX_EPOCH
        .elapsed()
        .map_or(0, |time| time.as_secs())
        * 1000;
    let entry = |minutes: u64, kind, text, details| json!({ "At": now - minutes * 60_000, "Count": 1, "Kind": kind, "Text": text, "Details": details });
    json!({ "Entries": [
        entry(8, "Scaled", "Scaled from 5 to 3", "demand was lower for 5 min"),
        entry(16, "Replica", "Replica ready", "after 1.8 s"),
        entry(17, "Scaled", "Scaled from 3 to 5", "requests waited for a slot"),
        entry(52, "Template", "Image changed", "example/catalog:2.3 to 2.4"),
    ] })
}

/// Serves the files of the source directory, and the same state for as long as the browser stays.
pub(super) fn start(functions: &[Example]) -> Result<Backend> {
    start_with_groups(functions, &[])
}

/// Like [`start`]. Each of `groups` has the fields of both the status stream and the report.
pub(super) fn start_with_groups(functions: &[Example], groups: &[Value]) -> Result<Backend> {
    let mut state = state(functions);
    state["Groups"] = json!(groups);
    let report = json!({ "Groups": groups }).to_string();
    let event = format!("event: state\ndata: {state}\n\n");
    Backend::start(move |request| {
        let path = request.target().split('?').next().unwrap_or_default();
        match path {
            // The chunk that would end the stream never comes.
            "/status-functions-stream" => Reply::Keep(
                format!(
                    "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{:x}\r\n{event}\r\n",
                    event.len()
                )
                .into(),
            ),
            "/status-report" => ok(&report),
            path if path.ends_with("/history") => ok(&history().to_string()),
            path => file(path),
        }
    })
}

fn file(path: &str) -> Reply {
    let name = if path == "/" {
        "index.html"
    } else {
        path.trim_start_matches('/')
    };
    let kind = match name.rsplit('.').next() {
        Some("html") => "text/html",
        Some("css") => "text/css",
        Some("js") => "text/javascript",
        _ => "image/svg+xml",
    };
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../slimfaas-gateway/dashboard");
    match std::fs::read_to_string(dir.join(name)) {
        Ok(text) => Reply::Keep(
            format!(
                "HTTP/1.1 200 OK\r\ncontent-type: {kind}\r\ncontent-length: {}\r\n\r\n{text}",
                text.len()
            )
            .into(),
        ),
        Err(_missing) => {
            Reply::Keep(b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n".to_vec())
        }
    }
}
