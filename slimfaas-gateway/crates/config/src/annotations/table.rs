//! The table of annotations: names, defaults, allowed values, meaning and parsers.

use slimfaas_model::access::visibility::{DirectAccess, Trust, Visibility};
use slimfaas_model::scaling::group::RunMode;
use slimfaas_model::spec::{ApiDocumentPath, Pause, UpstreamProtocol};

use super::draft::{AnnotationText, NUMBER_MAX, REPLICAS_MAX, SpecDraft};
use super::group::{DRAIN_SECONDS, FUNCTION, GROUP, PAUSED, SAFE_TO_STOP};
use super::{configuration, durable, group, lists, no_wake, proxies, scale, schedule, web};
use crate::text::quoted;

pub(super) const SCHEDULED_CALLS: &str = "SlimFaas/ScheduledCalls";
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

/// One annotation of functions.
pub(super) struct Annotation {
    pub(super) name: &'static str,
    pub(super) allowed: &'static str,
    pub(super) default: &'static str,
    pub(super) doc: &'static str,
    pub(super) read: fn(&mut SpecDraft<'_>, AnnotationText<'_>),
}

impl Annotation {
    /// Returns the annotation's name and then its alias, which is the order of parsing.
    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        std::iter::once(self.name).chain(self.alias())
    }

    /// Returns the second name that SlimFaas (.NET) has for it. Only `docs/guides/migration.md`
    /// lists these.
    pub(super) fn alias(&self) -> Option<&'static str> {
        match self.name {
            "SlimFaas/ReplicasMin" => Some("SlimFaas/MinIdleReplicas"),
            "SlimFaas/ReplicasAtStart" => Some("SlimFaas/MinActiveReplicas"),
            "SlimFaas/PathsStartWithVisibility" => Some("SlimFaas/UrlsPathStartWithVisibility"),
            proxies::DEFAULT_TRUST => Some(proxies::DEFAULT_TRUSTED),
            _ => None,
        }
    }
}

/// All annotations, in parsing order. The default visibility comes before the lists that use it.
pub(super) const ANNOTATIONS: &[Annotation] = &[
    Annotation {
        name: FUNCTION,
        allowed: "`true`, `false`",
        default: "",
        doc: "Makes a workload a function. The value is case-insensitive; any other value \
              disables it. `false` also keeps the workload out of its namespace's group.",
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
        name: "SlimFaas/ReplicasAtStart",
        allowed: "0 to 10000",
        default: "1",
        doc: "Replicas when the function wakes from zero. Functions that depend on it wait until \
              as many are ready.",
        read: replicas_at_start,
    },
    Annotation {
        name: "SlimFaas/TimeoutSecondBeforeSetReplicasMin",
        allowed: "a duration",
        default: "300",
        doc: "Seconds without a call after which the function returns to `ReplicasMin`.",
        read: |draft, from| {
            draft.spec.idle_timeout = draft.seconds(from, NUMBER_MAX, draft.last.idle_timeout);
            draft.spec.sets_idle_timeout = true;
        },
    },
    Annotation {
        name: "SlimFaas/FreezeSeconds",
        allowed: "a duration",
        default: "0",
        doc: "With node agents: seconds for which pods stay frozen when the function is not \
              needed, before it returns to `ReplicasMin`. A frozen pod keeps its memory and \
              answers within milliseconds. Pods that `ReplicasMin` keeps stay frozen without a \
              limit. `0`: they are not frozen ([freezing.md](../guides/freezing.md)).",
        read: freeze_seconds,
    },
    Annotation {
        name: RELEASE_REQUESTS,
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "Frozen pods release most of their CPU and memory requests to other pods \
              ([freezing.md](../guides/freezing.md#releasing-requests)).",
        read: release_requests,
    },
    Annotation {
        name: "SlimFaas/NumberParallelRequest",
        allowed: "1 to 2147483647",
        default: "10",
        doc: "Maximum concurrent asynchronous requests to all pods, from all gateways together. \
              The default is at least one for each replica, and does not apply with \
              `SlimFaas/Scale` ([concurrency limits](../guides/scaling.md#concurrency-limits)).",
        read: |draft, from| {
            draft.spec.concurrency.per_function =
                draft.limit(from, draft.last.concurrency.per_function);
        },
    },
    Annotation {
        name: "SlimFaas/NumberParallelRequestPerPod",
        allowed: "1 to 2147483647",
        default: "10",
        doc: "Maximum concurrent asynchronous requests to one pod, from all gateways together. \
              When set, it is also the concurrency target for scaling by demand.",
        read: |draft, from| {
            draft.spec.concurrency.per_pod = draft.limit(from, draft.last.concurrency.per_pod);
        },
    },
    Annotation {
        name: "SlimFaas/LimitSynchronousCalls",
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "Synchronous calls and events count against `NumberParallelRequest` and \
              `NumberParallelRequestPerPod` too, where these are set. A function that calls \
              itself can then deadlock.",
        read: limit_synchronous_calls,
    },
    Annotation {
        name: "SlimFaas/ReplicasStartAsSoonAsOneFunctionRetrieveARequest",
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "A call to any function of the same namespace counts as a call to this one.",
        read: |draft, from| {
            draft.spec.wakes_with_any = draft.choice(from, BOOLEANS, draft.last.wakes_with_any)
        },
    },
    Annotation {
        name: "SlimFaas/DependsOn",
        allowed: "up to 64 comma-separated names, or a JSON array of them",
        default: "empty",
        doc: "Dependencies that must be ready before the function wakes: functions, other \
              workloads of the namespace, or `processes:<name>` for a helper process of local \
              mode. Calls of the function keep them awake too.",
        read: lists::depends_on,
    },
    Annotation {
        name: "SlimFaas/DefaultVisibility",
        allowed: VISIBILITIES_DOC,
        default: "`Public`",
        doc: "The visibility of everything without a rule of its own. An invalid value counts as \
              `Private`.",
        read: |draft, from| {
            draft.spec.default_visibility = draft.choice(from, VISIBILITIES, Visibility::Private)
        },
    },
    Annotation {
        name: "SlimFaas/SubscribeEvents",
        allowed: "comma-separated `[Public:\\|Private:][Stored:]event`",
        default: "empty",
        doc: "Events that the function receives. Without a prefix, `DefaultVisibility` decides \
              which callers may publish them; an unknown prefix counts as `Private:`. With \
              `Stored:`, an event is [queued as one \
              call](../guides/events.md#stored-subscriptions) instead of being broadcast to every \
              replica. `paid@shop` receives `paid` [from the namespace \
              `shop`](events.md#several-namespaces).",
        read: lists::subscribe_events,
    },
    Annotation {
        name: "SlimFaas/WakeOnEvent",
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "An event wakes the function from zero and is delivered once it runs. Otherwise \
              functions at zero get only the events of stored subscriptions.",
        read: |draft, from| {
            draft.spec.wake_on_event = draft.choice(from, BOOLEANS, draft.last.wake_on_event)
        },
    },
    Annotation {
        name: "SlimFaas/PathsStartWithVisibility",
        allowed: "comma-separated `[Public:\\|Private:]/path`",
        default: "empty",
        doc: "Visibility of paths. `Private:/admin/` closes `/admin` and everything below it. \
              Without the final slash, it also closes `/admin.json`. A `Public:` entry always \
              matches whole segments. The first matching entry decides, and a private \
              entry that cannot match is reported. Entries without a \
              prefix have `DefaultVisibility`; an unknown prefix counts as `Private:`. A private \
              entry also covers other spellings of its path (case, encodings, `;x`), a public one \
              only its own. A path with a `..` segment (also encoded), with two leading slashes, \
              or that is not UTF-8 after repeated decoding (`%E9`, `100%25effective`) is private \
              if any entry or `DefaultVisibility` is. At most 256 entries; with more, all paths \
              that these do not cover are private.",
        read: lists::path_rules,
    },
    Annotation {
        name: lists::EXCLUDED_CALLERS,
        allowed: "comma-separated names",
        default: "empty",
        doc: "[Workloads and jobs](identity.md#names-of-callers) of the function's \
              namespace whose calls to it count as external. A name that matches none is \
              reported. With more than 256 names, all workloads count as external.",
        read: lists::excluded_callers,
    },
    Annotation {
        name: proxies::DEFAULT_TRUST,
        allowed: TRUSTS_DOC,
        default: "`Trusted`",
        doc: "Whether the calls of these pods count as internal. It applies to any pod, function \
              or not. Well-known [ingress controllers](kubernetes.md#proxies) default \
              to `Untrusted`. An invalid value counts as `Untrusted`.",
        read: trust,
    },
    Annotation {
        name: "SlimFaas/DirectAccess",
        allowed: "`ByVisibility`, `Open`, `Guarded`",
        default: "`ByVisibility`",
        doc: "With node agents: the callers that may connect to the function's pods directly, \
              without the gateway. `ByVisibility`: for a private function without public paths \
              its authorized callers, for others everyone. `Open`: everyone. `Guarded`: only the \
              gateway and the node's own probes, so that limits and scaling apply to every call. \
              An invalid value counts as `Guarded`.",
        read: |draft, from| {
            draft.spec.direct_access = draft.choice(from, DIRECT_ACCESSES, DirectAccess::Guarded)
        },
    },
    Annotation {
        name: "SlimFaas/OpenPorts",
        allowed: "up to 16 comma-separated port numbers or names",
        default: "empty",
        doc: "With node agents: TCP ports of a guarded pod that every caller may connect to \
              ([exemptions](../guides/identity.md#exemptions)).",
        read: lists::open_ports,
    },
    Annotation {
        name: "SlimFaas/AllowedCallers",
        allowed: "up to 16 comma-separated [callers](#callers)",
        default: "empty",
        doc: "With node agents: further callers that may connect to all ports of a guarded pod. \
              Their calls through the gateway remain external.",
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
        allowed: "a duration of up to `30d`",
        default: "0",
        doc: "Seconds for which the status and the response of an asynchronous call are kept \
              after its end. If not `0`, the 202 has a `Location` at which the caller reads or \
              cancels the call ([durable calls](../guides/durable-calls.md#status-and-result)).",
        read: durable::result_ttl,
    },
    Annotation {
        name: "SlimFaas/ExternalOptions",
        allowed: "comma-separated: `Delay:` and a duration of up to `30d`; `OrderingKey`",
        default: "empty",
        doc: "Lets external callers delay asynchronous calls and stored events by up to these \
              seconds, and order them: `Delay:3600,OrderingKey`. Without it, they get 403 \
              ([external callers](../guides/durable-calls.md#external-callers)).",
        read: durable::external_options,
    },
    Annotation {
        name: "SlimFaas/CallbackUrls",
        allowed: "up to 16 comma-separated URLs, or paths such as `/function/notify`",
        default: "empty",
        doc: "Prefixes of the URLs that callers of asynchronous calls may name in \
              `X-Callback-Url` ([result callbacks](../guides/durable-calls.md#result-callbacks)). \
              Without it, that header is only forwarded.",
        read: durable::callback_urls,
    },
    Annotation {
        name: SCHEDULED_CALLS,
        allowed: "a JSON array of up to 16 schedules",
        default: "empty",
        doc: "Cron schedules that each store one asynchronous call per instant: \
              `[{\"Schedule\":\"*/5 * * * *\",\"Path\":\"/tick\"}]` \
              ([cron](../guides/durable-calls.md#cron)).",
        read: durable::schedules,
    },
    Annotation {
        name: "SlimFaas/Schedule",
        allowed: "JSON, see below",
        default: "absent",
        doc: "Periods in which the function is awake or off, and times of day at which it wakes, \
              or its inactivity timeout and minimum replicas change.",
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
        doc: "The port that receives calls \
              ([port selection](kubernetes.md#port-selection)). An \
              invalid value is reported and counts as absent. Ignored in local mode, where each \
              replica listens on its own `PORT`.",
        // Resolved for each pod, against the pod's own ports.
        read: |_, _| {},
    },
    Annotation {
        name: APP_PROTOCOL,
        allowed: "`http1`, `h2c` (also written `kubernetes.io/h2c`), `tcp`",
        default: "the `appProtocol` of the function's Service, else `http1`",
        doc: "The function's protocol: HTTP/1.1, or cleartext HTTP/2 with prior knowledge, as in \
              gRPC servers. `tcp` is any other protocol, such as TLS or that of a database: only \
              the function's [Services](../guides/services.md#databases-and-tls) lead to it, and \
              no route of the gateway.",
        read: app_protocol,
    },
    Annotation {
        name: WAKE_ON_SERVICE,
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "Connections to the function's own Services wake it, and go straight to its pods \
              while it is awake ([services.md](../guides/services.md)).",
        read: |draft, from| {
            draft.spec.wakes_on_service = draft.choice(from, BOOLEANS, draft.last.wakes_on_service)
        },
    },
    Annotation {
        name: GROUP,
        allowed: "up to 63 lower-case letters, digits and hyphens",
        default: "absent",
        doc: "The workloads of a namespace with the same value sleep and wake as one \
              ([groups.md](../guides/groups.md)). On a Namespace, it applies to all its workloads. \
              It implies `WakeOnService`, and gives the workload no route on the gateway.",
        read: group::read,
    },
    Annotation {
        name: group::RELAYED_CALLERS,
        allowed: "up to 16 comma-separated [callers](#callers), networks such as `192.0.2.0/24`, or `*`",
        default: "empty",
        doc: "Only on a Namespace. The only callers whose connections to its Services the gateways \
              accept during sleep. It is required under a \
              [policy of a network plugin](../operations/security.md#policies-of-network-plugins), \
              and admits no caller that a NetworkPolicy or a visibility rejects.",
        read: lists::relayed_callers,
    },
    Annotation {
        name: group::DRY_RUN,
        allowed: "`true`, `false`",
        default: "`false`, or the chart's `policy.dryRun`",
        doc: "Only on a Namespace. The gateway reports when its workloads would sleep, and \
              [changes nothing](../guides/policy.md#start-with-a-dry-run). An invalid value counts \
              as `true`, so that a typo stops nothing.",
        read: |draft, from| {
            let modes = [("true", RunMode::Dry), ("false", RunMode::Real)];
            draft.spec.run_mode = draft.choice(from, &modes, RunMode::Dry);
        },
    },
    Annotation {
        name: SAFE_TO_STOP,
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "The workload may be stopped although it has [data outside of a claim, clustered \
              pods, a claim that two pods could write, or \
              `hostNetwork`](../guides/groups.md#data). On the \
              workload itself, it also lets a \
              [webhook](../guides/groups.md#webhooks-and-apiservices) stop. \
              An invalid value counts as `false`.",
        read: |draft, from| draft.spec.is_safe_to_stop = draft.choice(from, BOOLEANS, false),
    },
    Annotation {
        name: group::SKIP_INITIAL_DELAY,
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "While the workload has no ready pod, as in a wake, the \
              [gateway's probes](kubernetes.md#readiness) do not wait for `initialDelaySeconds`.",
        read: |draft, from| draft.spec.skips_initial_delay = draft.choice(from, BOOLEANS, false),
    },
    Annotation {
        name: DRAIN_SECONDS,
        allowed: "a duration",
        default: "absent",
        doc: "Replaces the [grace period](../guides/groups.md#grace-periods) of pods that stop for \
              sleep. With 0, they always get their own.",
        read: |draft, from| {
            let last = draft.last.drain_time.unwrap_or_default();
            draft.spec.drain_time = Some(draft.seconds(from, NUMBER_MAX, last));
        },
    },
    Annotation {
        name: PAUSED,
        allowed: "`Up`, `Stopped`",
        default: "absent",
        doc: "[Pauses scaling](../guides/scaling.md#pausing). Set it on the workload itself, which \
              starts no rollout, or on the Namespace of a group. An invalid value keeps the last \
              valid one, or else counts as `Up`.",
        read: |draft, from| {
            let last = draft.last.pause.unwrap_or(Pause::Up);
            draft.spec.pause = Some(draft.choice(from, PAUSES, last));
        },
    },
    Annotation {
        name: "SlimFaas/NoWake",
        allowed: "up to 16 comma-separated `Path:/path`, `UserAgent:text`, \
                  `Monitor:/path text`, `Caller:caller`, `Network:address/length`",
        default: "empty",
        doc: "Traffic that neither wakes the function nor keeps it awake. `Path:`, \
              `UserAgent:` and `Monitor:` select [GET and HEAD \
              requests](../guides/monitors.md). \
              `Caller:` selects the connections of a [caller](#callers) to the function's \
              pods and [Services](../guides/services.md), and `Network:` those of [clients outside \
              of the cluster](../guides/monitors.md#monitors-that-call-a-service).",
        read: no_wake::read,
    },
    Annotation {
        name: "SlimFaas/CloseAfterRequestBody",
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "Closes the HTTP/1.1 connection after each request with a body, for servers that \
              take an [unread body](api.md#unread-request-bodies) for the next request. An \
              invalid value counts as `true`.",
        read: |draft, from| draft.spec.closes_after_body = draft.choice(from, BOOLEANS, true),
    },
    Annotation {
        name: "SlimFaas/OpenApi",
        allowed: "a path, `none`",
        default: "tries the usual paths",
        doc: "The path at which the function serves its OpenAPI document, which becomes a part \
              of the gateway's `/openapi.json` ([openapi.md](../guides/openapi.md)).",
        read: api_document,
    },
    Annotation {
        name: "SlimFaas/Hosts",
        allowed: "up to 16 comma-separated host names",
        default: "empty",
        doc: "Host names at whose root the function is served, besides `NAME.DOMAIN` and \
              `NAME.NAMESPACE.DOMAIN`. They must be within `SlimFaas__FunctionDomains` ([host \
              routing](../guides/web-applications.md#host-routing)).",
        read: web::hosts,
    },
    Annotation {
        name: "SlimFaas/PreserveHost",
        allowed: "`true`, `false`",
        default: "`false`",
        doc: "The function receives the client's `Host` instead of the replica's address below \
              `/function/NAME` too, and with queued requests and events.",
        read: |draft, from| {
            draft.spec.web.preserves_host =
                draft.choice(from, BOOLEANS, draft.last.web.preserves_host)
        },
    },
    Annotation {
        name: "SlimFaas/Cors",
        allowed: "`Gateway`, `Function`",
        default: "`Gateway`",
        doc: "The CORS policy that applies below `/function/NAME`. `Function`: preflight \
              requests are forwarded, and the gateway adds no CORS header. An invalid value \
              counts as `Function`.",
        read: |draft, from| draft.spec.web.owns_cors = draft.choice(from, CORS_OWNERS, true),
    },
    Annotation {
        name: "SlimFaas/SessionAffinity",
        allowed: "comma-separated `Cookie`, `ClientIP`, `Header:NAME`; or `None`",
        default: "`None`",
        doc: "Sends the requests of a session to one replica, through any gateway. The first \
              entry that a request has decides ([session \
              affinity](../guides/web-applications.md#session-affinity)).",
        read: web::affinity,
    },
    Annotation {
        name: "SlimFaas/WaitingPage",
        allowed: "`true`, `false`",
        default: "`false`; `true` in a group",
        doc: "A browser that has waited a second for the function to start gets a page that \
              shows the progress, and then the application ([waiting \
              page](../guides/web-applications.md#waiting-page)).",
        read: |draft, from| {
            draft.spec.web.has_waiting_page =
                draft.choice(from, BOOLEANS, draft.last.web.has_waiting_page);
        },
    },
];

const BOOLEANS: &[(&str, bool)] = &[("true", true), ("false", false)];
const PAUSES: &[(&str, Pause)] = &[("Up", Pause::Up), ("Stopped", Pause::Stopped)];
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
/// The HTTP version of each protocol; `None` if it is not HTTP.
const PROTOCOLS: &[(&str, Option<UpstreamProtocol>)] = &[
    ("http1", Some(UpstreamProtocol::Http1)),
    ("h2c", Some(UpstreamProtocol::H2c)),
    ("kubernetes.io/h2c", Some(UpstreamProtocol::H2c)),
    ("tcp", None),
];

fn replicas_min(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    draft.spec.replicas_min = draft.integer(from, 0..=REPLICAS_MAX, draft.last.replicas_min);
}

fn replicas_at_start(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    draft.spec.replicas_at_start =
        draft.integer(from, 0..=REPLICAS_MAX, draft.last.replicas_at_start);
    draft.spec.sets_replicas_at_start = from.text.trim().parse()
        == Ok(draft.spec.replicas_at_start)
        || draft.last.sets_replicas_at_start;
}

fn freeze_seconds(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    let time = draft.seconds(from, NUMBER_MAX, draft.last.freeze_for.unwrap_or_default());
    if !time.is_zero() {
        draft.spec.freeze_for = Some(time);
    }
}

fn release_requests(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    let is_enabled = draft.choice(from, BOOLEANS, draft.last.releases_requests);
    if is_enabled && draft.spec.freeze_for.is_none() {
        let message = "has no effect; set SlimFaas/FreezeSeconds too";
        draft.problems.push(from.key, message);
        return;
    }
    draft.spec.releases_requests = is_enabled;
}

fn limit_synchronous_calls(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    let is_enabled = draft.choice(from, BOOLEANS, draft.last.concurrency.includes_synchronous);
    if is_enabled && !draft.spec.concurrency.is_set() {
        let message =
            "has no effect; set SlimFaas/NumberParallelRequest or NumberParallelRequestPerPod too";
        draft.problems.push(from.key, message);
        return;
    }
    draft.spec.concurrency.includes_synchronous = is_enabled;
}

fn app_protocol(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    let last = if draft.last.is_tcp {
        None
    } else {
        Some(draft.last.protocol)
    };

    match draft.choice(from, PROTOCOLS, last) {
        Some(http_version) => draft.spec.protocol = http_version,
        None => draft.spec.is_tcp = true,
    }
}

/// Only ever lowers the trust, so that the stricter of the annotation and its alias applies.
fn trust(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    if draft.choice(from, TRUSTS, Trust::Untrusted) == Trust::Untrusted {
        draft.spec.trust = Trust::Untrusted;
    }
}

fn api_document(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    let text = from.text.trim();
    if text.eq_ignore_ascii_case("none") {
        draft.spec.api_document = ApiDocumentPath::Nowhere;
        return;
    }
    if text.starts_with('/') && text.parse::<http::uri::PathAndQuery>().is_ok() {
        draft.spec.api_document = ApiDocumentPath::At(text.to_owned());
        return;
    }

    let allowed = "a path that starts with a slash, or none";
    let fallback = match &draft.last.api_document {
        ApiDocumentPath::Usual => "the usual paths",
        ApiDocumentPath::At(path) => path,
        ApiDocumentPath::Nowhere => "none",
    };
    draft
        .problems
        .invalid(from.key, &quoted(from.text), allowed, fallback);
    draft.spec.api_document = draft.last.api_document.clone();
}
