//! Parses `SlimFaas/…` annotations to a `FunctionSpec`. Pure.
//!
//! `ANNOTATIONS` defines all annotations. An invalid value never removes a function: it keeps the
//! last valid value, else the default, and is reported as a [`Problem`]. Invalid visibility and
//! trust are always private and untrusted, so that a typo exposes nothing and all nodes decide the
//! same.

mod configuration;
mod durable;
mod json;
pub(crate) mod lists;
mod proxies;
mod scale;
mod schedule;
#[cfg(test)]
mod tests;
mod web;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::RangeInclusive;

use slimfaas_model::problem::Problem;
use slimfaas_model::spec::{ApiDocumentPath, FunctionSpec, UpstreamProtocol};
use slimfaas_model::visibility::{ALL_WORKLOADS, CallerSelector, DirectAccess, Trust, Visibility};

pub use self::proxies::pod_trust;
use crate::suggest;

const PREFIX: &str = "SlimFaas/";
const FUNCTION: &str = "SlimFaas/Function";
/// Annotation that names the port of a function's pods.
pub const PORT: &str = "SlimFaas/Port";
/// Annotation that names the protocol of that port.
pub const APP_PROTOCOL: &str = "SlimFaas/AppProtocol";
/// Annotation that lets a function's Services wake it.
pub const WAKE_ON_SERVICE: &str = "SlimFaas/WakeOnService";
/// Annotation that lets frozen pods release their CPU and memory requests.
pub const RELEASE_REQUESTS: &str = "SlimFaas/ReleaseRequests";
/// Annotation of a Service without a selector, which names the function that it leads to.
pub const SERVICE: &str = "SlimFaas/Service";

/// Upper bound on replica counts. More replicas are most likely a typo, and would harm the whole
/// cluster.
const REPLICAS_MAX: u32 = 10_000;

/// The largest integer in SlimFaas (.NET), often used for "no limit" or "never". In seconds, it is
/// 68 years.
const NUMBER_MAX: u32 = i32::MAX as u32;

/// Maximum `HttpTimeout` in seconds: one day. The request holds a slot until its response starts.
const HTTP_TIMEOUT_SECS_MAX: u32 = 86_400;

/// Maximum problems per function, so that its status and events stay readable.
const PROBLEMS_MAX: usize = 32;

/// Maximum bytes of the values that are read for one function or job; Kubernetes allows 256 KiB.
const VALUE_BYTES_MAX: usize = 32 << 10;

/// Replaces the values beyond [`VALUE_BYTES_MAX`], and is reported like any invalid value.
pub(crate) const OVERSIZED: &str = "(too large: all annotations together may have 32 KiB)";

/// Characters of a value that are quoted in a message.
const EXCERPT_MAX: usize = 80;

/// One annotation of functions.
struct Annotation {
    name: &'static str,
    allowed: &'static str,
    default: &'static str,
    doc: &'static str,
    read: fn(&mut SpecDraft<'_>, AnnotationText<'_>),
}

/// The annotation that is being parsed.
#[derive(Clone, Copy)]
struct AnnotationText<'a> {
    key: &'a str,
    text: &'a str,
}

/// A spec that is being built.
struct SpecDraft<'a> {
    spec: FunctionSpec,
    /// The fallback for invalid values.
    last: &'a FunctionSpec,
    problems: Problems,
}

/// All annotations, in parsing order. The default visibility comes before the lists that use it.
/// Where two names set one number, the later one wins.
const ANNOTATIONS: &[Annotation] = &[
    Annotation {
        name: FUNCTION,
        allowed: "`true`",
        default: "",
        doc: "Makes a workload a function. The value is case-insensitive; any other value disables it.",
        read: |_, _| {},
    },
    Annotation {
        name: "SlimFaas/ReplicasMin",
        allowed: "0 to 10000",
        default: "0",
        doc: "Replicas that keep running without calls.",
        read: replicas_min,
    },
    Annotation {
        name: "SlimFaas/MinIdleReplicas",
        allowed: "0 to 10000",
        default: "0",
        doc: "Newer name of `SlimFaas/ReplicasMin`; takes precedence if both are set.",
        read: replicas_min,
    },
    Annotation {
        name: "SlimFaas/ReplicasAtStart",
        allowed: "0 to 10000",
        default: "1",
        doc: "Replicas when the function wakes from zero. Functions that depend on it wait until as many are ready.",
        read: replicas_at_start,
    },
    Annotation {
        name: "SlimFaas/MinActiveReplicas",
        allowed: "0 to 10000",
        default: "1",
        doc: "Newer name of `SlimFaas/ReplicasAtStart`; takes precedence if both are set.",
        read: replicas_at_start,
    },
    Annotation {
        name: "SlimFaas/TimeoutSecondBeforeSetReplicasMin",
        allowed: "0 to 2147483647",
        default: "300",
        doc: "Seconds without a call after which the function returns to `ReplicasMin`.",
        read: |draft, from| {
            let last = u32::try_from(draft.last.idle_timeout.as_secs()).unwrap_or(NUMBER_MAX);
            let seconds = draft.integer(from, 0..=NUMBER_MAX, last);
            draft.spec.idle_timeout = std::time::Duration::from_secs(seconds.into());
        },
    },
    Annotation {
        name: "SlimFaas/FreezeSeconds",
        allowed: "0 to 2147483647",
        default: "0",
        doc: "With node agents: seconds for which pods stay frozen when the function is not needed, before it returns \
              to `ReplicasMin`. A frozen pod keeps its memory and answers within milliseconds. Pods that `ReplicasMin` \
              keeps stay frozen without a limit. `0`: they are not frozen ([freezing.md](freezing.md)).",
        read: |draft, from| {
            let last = draft.last.freeze_for.map_or(0, |time| {
                u32::try_from(time.as_secs()).unwrap_or(NUMBER_MAX)
            });
            let seconds = draft.integer(from, 0..=NUMBER_MAX, last);
            draft.spec.freeze_for =
                (seconds > 0).then(|| std::time::Duration::from_secs(seconds.into()));
        },
    },
    Annotation {
        name: RELEASE_REQUESTS,
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "Frozen pods release most of their CPU and memory requests to other pods \
              ([freezing.md](freezing.md#releasing-requests)).",
        read: |draft, from| {
            let is_on = draft.choice(from, BOOLEANS, draft.last.releases_requests);
            draft.spec.releases_requests = is_on && draft.spec.freeze_for.is_some();
            if is_on && !draft.spec.releases_requests {
                draft.problems.push(
                    from.key,
                    "has no effect; set SlimFaas/FreezeSeconds too".to_owned(),
                );
            }
        },
    },
    Annotation {
        name: "SlimFaas/NumberParallelRequest",
        allowed: "1 to 2147483647",
        default: "10",
        doc: "Maximum concurrent asynchronous requests to all pods, from all gateways together \
              ([concurrency limits](scaling.md#concurrency-limits)).",
        read: |draft, from| {
            draft.spec.concurrency.per_function =
                draft.limit(from, draft.last.concurrency.per_function);
        },
    },
    Annotation {
        name: "SlimFaas/NumberParallelRequestPerPod",
        allowed: "1 to 2147483647",
        default: "10",
        doc: "Maximum concurrent asynchronous requests to one pod, from all gateways together. When set, it is also \
              the concurrency target for scaling by demand.",
        read: |draft, from| {
            draft.spec.concurrency.per_pod = draft.limit(from, draft.last.concurrency.per_pod);
        },
    },
    Annotation {
        name: "SlimFaas/LimitSynchronousCalls",
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "Synchronous calls and events count against `NumberParallelRequest` and `NumberParallelRequestPerPod` \
              too, where these are set. A function that calls itself can then deadlock.",
        read: |draft, from| {
            let is_on = draft.choice(from, BOOLEANS, draft.last.concurrency.includes_synchronous);
            let has_limit = draft.spec.concurrency.is_set();
            draft.spec.concurrency.includes_synchronous = is_on && has_limit;
            if is_on && !has_limit {
                let message = "has no effect; set SlimFaas/NumberParallelRequest or NumberParallelRequestPerPod too";
                draft.problems.push(from.key, message.to_owned());
            }
        },
    },
    Annotation {
        name: "SlimFaas/ReplicasStartAsSoonAsOneFunctionRetrieveARequest",
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "A call to any function counts as a call to this one.",
        read: |draft, from| {
            draft.spec.wakes_with_any = draft.choice(from, BOOLEANS, draft.last.wakes_with_any)
        },
    },
    Annotation {
        name: "SlimFaas/DependsOn",
        allowed: "up to 64 comma-separated names, or a JSON array of them",
        default: "empty",
        doc: "Dependencies that must be ready before the function wakes: functions, other workloads of the namespace, \
              or `processes:<name>` for a helper process of local mode. Calls of the function keep them awake too.",
        read: lists::depends_on,
    },
    Annotation {
        name: "SlimFaas/DefaultVisibility",
        allowed: VISIBILITIES_DOC,
        default: "`Public`",
        doc: "The visibility of everything without a rule of its own. An invalid value counts as `Private`.",
        read: |draft, from| {
            draft.spec.default_visibility = draft.choice(from, VISIBILITIES, Visibility::Private)
        },
    },
    Annotation {
        name: "SlimFaas/SubscribeEvents",
        allowed: "comma-separated `[Public:\\|Private:]event`",
        default: "empty",
        doc: "Events that the function receives. Without a prefix, `DefaultVisibility` decides which callers may \
              publish them; an unknown prefix counts as `Private:`.",
        read: lists::subscribe_events,
    },
    Annotation {
        name: "SlimFaas/WakeOnEvent",
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "An event wakes the function from zero and is delivered once it runs. Otherwise functions at zero get no \
              events.",
        read: |draft, from| {
            draft.spec.wake_on_event = draft.choice(from, BOOLEANS, draft.last.wake_on_event)
        },
    },
    Annotation {
        name: "SlimFaas/PathsStartWithVisibility",
        allowed: "comma-separated `[Public:\\|Private:]/path`",
        default: "empty",
        doc: "Visibility of paths. `Private:/admin` covers every path that starts with this text, such as \
              `/admin.json`; `Private:/admin/` and `Public:/admin` cover only `/admin` and paths below it. The first \
              matching entry decides. Entries without a prefix have `DefaultVisibility`; an unknown prefix counts as \
              `Private:`. A private entry also covers other spellings of its path (case, encodings, `;x`), a public \
              one only its own. A path with a `..` segment (also encoded), with two leading slashes, or that is not \
              UTF-8 after repeated decoding (`%E9`, `100%25effective`) is private if any entry or `DefaultVisibility` is. At most 256 entries; with more, all paths that these do not cover \
              are private.",
        read: lists::path_rules,
    },
    Annotation {
        name: "SlimFaas/UrlsPathStartWithVisibility",
        allowed: "as `PathsStartWithVisibility`",
        default: "empty",
        doc: "Old name of `SlimFaas/PathsStartWithVisibility`, whose entries come first if both are set.",
        read: lists::path_rules,
    },
    Annotation {
        name: "SlimFaas/ExcludeDeploymentsFromVisibilityPrivate",
        allowed: "comma-separated names",
        default: "empty",
        doc: "Workloads whose calls to this function count as external. With more than 256, all workloads do.",
        read: lists::excluded_callers,
    },
    Annotation {
        name: proxies::DEFAULT_TRUST,
        allowed: TRUSTS_DOC,
        default: "`Trusted`",
        doc: "Whether the calls of these pods count as internal. It applies to any pod, function or not. Well-known \
              [ingress controllers](kubernetes.md#behind-an-ingress) default to `Untrusted`. An invalid value counts \
              as `Untrusted`.",
        read: trust,
    },
    Annotation {
        name: proxies::DEFAULT_TRUSTED,
        allowed: TRUSTS_DOC,
        default: "`Trusted`",
        doc: "Another name of `SlimFaas/DefaultTrust`. If both are set, `Untrusted` takes precedence.",
        read: trust,
    },
    Annotation {
        name: "SlimFaas/DirectAccess",
        allowed: "`ByVisibility`, `Open`, `Guarded`",
        default: "`ByVisibility`",
        doc: "With node agents: the callers that may connect to the function's pods directly, without the gateway. \
              `ByVisibility`: for a private function without public paths its authorized callers, for others everyone. \
              `Open`: everyone. `Guarded`: only the gateway and the node's own probes, so that limits and scaling \
              apply to every call. An invalid value counts as `Guarded`.",
        read: |draft, from| {
            draft.spec.direct_access = draft.choice(from, DIRECT_ACCESSES, DirectAccess::Guarded)
        },
    },
    Annotation {
        name: "SlimFaas/OpenPorts",
        allowed: "up to 16 comma-separated port numbers or names",
        default: "empty",
        doc: "With node agents: TCP ports of a guarded pod that every caller may connect to \
              ([exemptions](identity.md#exemptions)).",
        read: lists::open_ports,
    },
    Annotation {
        name: "SlimFaas/AllowedCallers",
        allowed: "up to 16 comma-separated `namespace` or `namespace/workload`",
        default: "empty",
        doc: "With node agents: further callers that may connect to all ports of a guarded pod. Their calls through \
              the gateway remain external.",
        read: lists::allowed_callers,
    },
    Annotation {
        name: "SlimFaas/Configuration",
        allowed: "JSON, see below",
        default: "see below",
        doc: "Timeouts and retries of synchronous calls, asynchronous calls and events.",
        read: configuration::read,
    },
    Annotation {
        name: "SlimFaas/ResultTtlSeconds",
        allowed: "0 to 2592000",
        default: "0",
        doc: "Seconds for which the status and the response of an asynchronous call are kept after its end. If not \
              `0`, the 202 has a `Location` at which the caller reads or cancels the call \
              ([durable calls](durable-calls.md#status-and-result)).",
        read: durable::result_ttl,
    },
    Annotation {
        name: "SlimFaas/CallbackUrls",
        allowed: "up to 16 comma-separated URLs, or paths such as `/function/notify`",
        default: "empty",
        doc: "Prefixes of the URLs that callers of asynchronous calls may name in `X-Callback-Url` \
              ([result callbacks](durable-calls.md#result-callbacks)). Without it, that header is only forwarded.",
        read: durable::callback_urls,
    },
    Annotation {
        name: "SlimFaas/Schedules",
        allowed: "a JSON array of up to 16 schedules",
        default: "empty",
        doc: "Cron schedules that each store one asynchronous call per instant: \
              `[{\"Schedule\":\"*/5 * * * *\",\"Path\":\"/tick\"}]` ([cron](durable-calls.md#cron)).",
        read: durable::schedules,
    },
    Annotation {
        name: "SlimFaas/Schedule",
        allowed: "JSON, see below",
        default: "absent",
        doc: "Times of day at which the function wakes, or its inactivity timeout and minimum replicas change.",
        read: schedule::read,
    },
    Annotation {
        name: "SlimFaas/Scale",
        allowed: "JSON, see below",
        default: "absent",
        doc: "Scaling by demand or by metrics.",
        read: scale::read,
    },
    Annotation {
        name: PORT,
        allowed: "1 to 65535, or the name of a container port",
        default: "from the function's Service, else from its pod",
        doc: "The port that receives calls ([port selection](kubernetes.md#port-selection)). An invalid value is \
              reported and counts as absent. Ignored in local mode, where each replica listens on its own `PORT`.",
        // Resolved for each pod, against the pod's own ports.
        read: |_, _| {},
    },
    Annotation {
        name: APP_PROTOCOL,
        allowed: "`http1`, `h2c` (also written `kubernetes.io/h2c`), `tcp`",
        default: "the `appProtocol` of the function's Service, else `http1`",
        doc: "The function's protocol: HTTP/1.1, or cleartext HTTP/2 with prior knowledge, as in gRPC servers. \
              `tcp` is any other protocol, such as TLS or that of a database: only the function's \
              [Services](services.md#databases-and-tls) lead to it, and no route of the gateway.",
        read: |draft, from| {
            let last = (draft.last.protocol, draft.last.is_tcp);
            (draft.spec.protocol, draft.spec.is_tcp) = draft.choice(from, PROTOCOLS, last);
        },
    },
    Annotation {
        name: WAKE_ON_SERVICE,
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "Connections to the function's own Services wake it, and go straight to its pods while it is awake \
              ([services.md](services.md)).",
        read: |draft, from| {
            draft.spec.wakes_on_service = draft.choice(from, BOOLEANS, draft.last.wakes_on_service)
        },
    },
    Annotation {
        name: "SlimFaas/ExcludeDeploymentsFromWake",
        allowed: "up to 16 comma-separated `name` or `name.namespace`",
        default: "empty",
        doc: "Workloads whose connections to the function's pods and Services neither wake it nor keep it awake.",
        read: |draft, from| {
            draft.spec.passive_callers = lists::short_list(
                draft,
                from,
                "name or name.namespace",
                CallerSelector::parse_workload,
            );
        },
    },
    Annotation {
        name: "SlimFaas/CloseAfterRequestBody",
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "Closes the HTTP/1.1 connection after each request with a body, for servers that take an \
              [unread body](api.md#unread-request-bodies) for the next request. An invalid value counts as `true`.",
        read: |draft, from| draft.spec.closes_after_body = draft.choice(from, BOOLEANS, true),
    },
    Annotation {
        name: "SlimFaas/UpgradeProtocols",
        allowed: "comma-separated names, without `h2c`",
        default: "empty",
        doc: "Protocols besides `websocket` that clients may upgrade a connection to. Requests for other upgrades are \
              forwarded without them. Traffic on upgraded connections is neither checked nor limited.",
        read: lists::upgrade_protocols,
    },
    Annotation {
        name: "SlimFaas/OpenApi",
        allowed: "a path, `none`",
        default: "tries the usual paths",
        doc: "The path at which the function serves its OpenAPI document, which becomes a part of the gateway's \
              `/openapi.json` ([openapi.md](openapi.md)).",
        read: api_document,
    },
    Annotation {
        name: "SlimFaas/Hosts",
        allowed: "up to 16 comma-separated host names",
        default: "empty",
        doc: "Host names at whose root the function is served, besides `NAME.DOMAIN` and `NAME.NAMESPACE.DOMAIN`. They \
              must be within `SlimFaas__FunctionDomains` ([host routing](web-applications.md#host-routing)).",
        read: web::hosts,
    },
    Annotation {
        name: "SlimFaas/PreserveHost",
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "The function receives the client's `Host` instead of the replica's address below `/function/NAME` too, \
              and with queued requests and events.",
        read: |draft, from| {
            draft.spec.web.preserves_host =
                draft.choice(from, BOOLEANS, draft.last.web.preserves_host)
        },
    },
    Annotation {
        name: "SlimFaas/Cors",
        allowed: "`Gateway`, `Function`",
        default: "`Gateway`",
        doc: "The CORS policy that applies below `/function/NAME`. `Function`: preflight requests are forwarded, and \
              the gateway adds no CORS header. An invalid value counts as `Function`.",
        read: |draft, from| draft.spec.web.owns_cors = draft.choice(from, CORS_OWNERS, true),
    },
    Annotation {
        name: "SlimFaas/SessionAffinity",
        allowed: "comma-separated `Cookie`, `ClientIP`, `Header:NAME`; or `None`",
        default: "`None`",
        doc: "Sends the requests of a session to one replica, through any gateway. The first entry that a request has \
              decides ([session affinity](web-applications.md#session-affinity)).",
        read: web::affinity,
    },
    Annotation {
        name: "SlimFaas/WaitingPage",
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "A browser that has waited a second for the function to start gets a page that shows the progress, and \
              then the application ([waiting page](web-applications.md#waiting-page)).",
        read: |draft, from| {
            draft.spec.web.has_waiting_page =
                draft.choice(from, BOOLEANS, draft.last.web.has_waiting_page);
        },
    },
    Annotation {
        name: "SlimFaas/NoWakePaths",
        allowed: "up to 16 comma-separated paths",
        default: "empty",
        doc: "GET and HEAD requests for these paths, or for paths below them, neither wake the function nor keep it \
              awake ([requests that do not wake](web-applications.md#requests-that-do-not-wake)).",
        read: web::no_wake_paths,
    },
    Annotation {
        name: "SlimFaas/NoWakeUserAgents",
        allowed: "up to 16 comma-separated texts",
        default: "empty",
        doc: "The same for requests whose `User-Agent` contains one of these texts, in upper or lower case.",
        read: web::no_wake_user_agents,
    },
];

const BOOLEANS: &[(&str, bool)] = &[("true", true), ("false", false)];
const VISIBILITIES: &[(&str, Visibility)] = &[
    ("Public", Visibility::Public),
    ("Private", Visibility::Private),
];
const VISIBILITIES_DOC: &str = "`Public`, `Private`";
const CORS_OWNERS: &[(&str, bool)] = &[("Gateway", false), ("Function", true)];
const TRUSTS: &[(&str, Trust)] = &[("Trusted", Trust::Trusted), ("Untrusted", Trust::Untrusted)];
const TRUSTS_DOC: &str = "`Trusted`, `Untrusted`";
const DIRECT_ACCESSES: &[(&str, DirectAccess)] = &[
    ("ByVisibility", DirectAccess::ByVisibility),
    ("Open", DirectAccess::Open),
    ("Guarded", DirectAccess::Guarded),
];
/// The HTTP version, and whether the function speaks no HTTP.
const PROTOCOLS: &[(&str, (UpstreamProtocol, bool))] = &[
    ("http1", (UpstreamProtocol::Http1, false)),
    ("h2c", (UpstreamProtocol::H2c, false)),
    ("kubernetes.io/h2c", (UpstreamProtocol::H2c, false)),
    ("tcp", (UpstreamProtocol::Http1, true)),
];

fn replicas_min(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    draft.spec.replicas_min = draft.integer(from, 0..=REPLICAS_MAX, draft.last.replicas_min);
}

fn replicas_at_start(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    draft.spec.replicas_at_start =
        draft.integer(from, 0..=REPLICAS_MAX, draft.last.replicas_at_start);
}

fn trust(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    if draft.choice(from, TRUSTS, Trust::Untrusted) == Trust::Untrusted {
        draft.spec.trust = Trust::Untrusted;
    }
}

fn api_document(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    let text = from.text.trim();
    draft.spec.api_document = if text.eq_ignore_ascii_case("none") {
        ApiDocumentPath::Nowhere
    } else if text.starts_with('/') && text.parse::<http::uri::PathAndQuery>().is_ok() {
        ApiDocumentPath::At(text.to_owned())
    } else {
        let last = &draft.last.api_document;
        let used = match last {
            ApiDocumentPath::Usual => "the usual paths",
            ApiDocumentPath::At(path) => path,
            ApiDocumentPath::Nowhere => "none",
        };
        draft.problems.bad(
            from.key,
            &quoted(from.text),
            "a path that starts with a slash, or none",
            used,
        );
        last.clone()
    };
}

/// Returns whether the workload with these annotations is a function.
pub fn is_function(annotations: &BTreeMap<String, String>) -> bool {
    annotations
        .get(FUNCTION)
        .is_some_and(|text| text.trim().eq_ignore_ascii_case("true"))
}

/// Returns the part of a function's annotations that parsing reads, which has a bounded size.
pub fn relevant(annotations: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let is_known = |key: &str| {
        scale::POD_METRICS.contains(&key) || ANNOTATIONS.iter().any(|known| known.name == key)
    };
    let mut kept = within_limit(annotations, is_known);
    let unknown = annotations
        .keys()
        .filter(|key| is_ours(key) && !is_known(key));
    kept.extend(
        unknown
            .take(PROBLEMS_MAX + 1)
            .map(|key| (key.clone(), String::new())),
    );
    kept
}

/// Copies the known annotations, and replaces the largest values with [`OVERSIZED`] until the
/// others fit.
pub(crate) fn within_limit(
    annotations: &BTreeMap<String, String>,
    is_known: impl Fn(&str) -> bool,
) -> BTreeMap<String, String> {
    let mut known: Vec<(&String, &String)> = annotations
        .iter()
        .filter(|(key, _)| is_known(key))
        .collect();
    known.sort_by_key(|(_, text)| (*text == OVERSIZED, text.len()));
    let mut bytes = 0;
    let limited = known.into_iter().map(|(key, text)| {
        bytes += text.len();
        (
            key.clone(),
            if bytes <= VALUE_BYTES_MAX {
                text.clone()
            } else {
                OVERSIZED.to_owned()
            },
        )
    });
    limited.collect()
}

/// Returns whether an annotation has the prefix `SlimFaas/`, in any case.
pub fn is_ours(key: &str) -> bool {
    key.get(..PREFIX.len())
        .is_some_and(|start| start.eq_ignore_ascii_case(PREFIX))
}

/// Parses the annotations of a new function. Invalid values get their defaults.
pub fn parse(annotations: &BTreeMap<String, String>) -> (FunctionSpec, Vec<Problem>) {
    parse_with_last_good(annotations, None)
}

/// Parses the annotations of a function. Invalid values keep those of `last`; absent ones get their
/// defaults.
pub fn parse_with_last_good(
    annotations: &BTreeMap<String, String>,
    last: Option<&FunctionSpec>,
) -> (FunctionSpec, Vec<Problem>) {
    let annotations = &relevant(annotations);
    let default = FunctionSpec::default();
    let last = last.unwrap_or(&default);
    let mut draft = SpecDraft {
        spec: FunctionSpec::default(),
        last,
        problems: Problems::default(),
    };
    for annotation in ANNOTATIONS {
        if let Some(text) = annotations.get(annotation.name) {
            (annotation.read)(
                &mut draft,
                AnnotationText {
                    key: annotation.name,
                    text,
                },
            );
        }
    }
    if draft.spec.is_guarded() && draft.spec.excluded_callers.contains(ALL_WORKLOADS) {
        draft.spec.direct_access = DirectAccess::Guarded;
    }
    if draft.spec.has_triggers() {
        draft.spec.metrics = scale::pod_metrics(&mut draft.problems, annotations);
    }
    for key in annotations.keys() {
        draft.report_if_unknown(key);
    }
    (draft.spec, draft.problems.0)
}

impl SpecDraft<'_> {
    fn integer(&mut self, from: AnnotationText<'_>, range: RangeInclusive<u32>, used: u32) -> u32 {
        match from.text.trim().parse() {
            Ok(number) if range.contains(&number) => number,
            _ => {
                let allowed = format!("a whole number from {} to {}", range.start(), range.end());
                self.problems
                    .bad(from.key, &quoted(from.text), &allowed, &used.to_string());
                used
            }
        }
    }

    /// Parses a concurrency limit.
    fn limit(&mut self, from: AnnotationText<'_>, used: Option<u32>) -> Option<u32> {
        match from.text.trim().parse() {
            Ok(number) if (1..=NUMBER_MAX).contains(&number) => Some(number),
            _ => {
                let allowed = format!("a whole number from 1 to {NUMBER_MAX}");
                let shown = used.map_or_else(
                    || "no limit for synchronous calls and 10 for asynchronous ones".to_owned(),
                    |number| number.to_string(),
                );
                self.problems
                    .bad(from.key, &quoted(from.text), &allowed, &shown);
                used
            }
        }
    }

    /// Parses one of `words`, ignoring case.
    fn choice<T: Copy + PartialEq>(
        &mut self,
        from: AnnotationText<'_>,
        words: &[(&str, T)],
        used: T,
    ) -> T {
        let text = from.text.trim();
        if let Some((_, value)) = words
            .iter()
            .find(|(word, _)| word.eq_ignore_ascii_case(text))
        {
            return *value;
        }
        let allowed: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
        let shown = words
            .iter()
            .find(|(_, value)| *value == used)
            .map_or("", |(word, _)| *word);
        self.problems
            .bad(from.key, &quoted(from.text), &allowed.join(" or "), shown);
        used
    }

    fn report_if_unknown(&mut self, key: &str) {
        if !is_ours(key) || ANNOTATIONS.iter().any(|annotation| annotation.name == key) {
            return;
        }
        // Compared without the prefix, which would make all names similar.
        let names = ANNOTATIONS
            .iter()
            .map(|annotation| &annotation.name[PREFIX.len()..]);
        let hint = suggest::nearest(&key[PREFIX.len()..], names).map_or_else(String::new, |name| {
            format!("; did you mean {PREFIX}{name}?")
        });
        self.problems
            .push(key, format!("unknown annotation, ignored{hint}"));
    }
}

/// A list of problems, truncated after [`PROBLEMS_MAX`].
#[derive(Default)]
struct Problems(Vec<Problem>);

impl Problems {
    fn push(&mut self, key: &str, message: String) {
        match self.0.len() {
            ..PROBLEMS_MAX => self.0.push(Problem::new(excerpt(key), message)),
            PROBLEMS_MAX => self.0.push(Problem::new(
                PREFIX,
                "there are more problems: fix these first",
            )),
            _ => {}
        }
    }

    fn bad(&mut self, key: &str, found: &str, allowed: &str, used: &str) {
        self.push(key, unusable(found, allowed, used));
    }
}

/// Returns the message about an invalid value.
pub(crate) fn unusable(found: &str, allowed: &str, used: &str) -> String {
    format!("found {found}; allowed: {allowed}; used instead: {used}")
}

/// Quotes user input for a message, truncated and escaped to one line.
pub(crate) fn quoted(text: &str) -> String {
    format!("{:?}", excerpt(text))
}

fn excerpt(text: &str) -> String {
    match text.char_indices().nth(EXCERPT_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Returns the text of `docs/annotations.md`.
pub fn reference() -> String {
    let mut out = include_str!("annotations/head.md").to_owned();
    for annotation in ANNOTATIONS {
        let Annotation {
            name,
            allowed,
            default,
            doc,
            ..
        } = annotation;
        writeln!(out, "| `{name}` | {allowed} | {default} | {doc} |")
            .expect("writing to a string succeeds");
    }
    out.push_str(include_str!("annotations/json.md"));
    out
}
