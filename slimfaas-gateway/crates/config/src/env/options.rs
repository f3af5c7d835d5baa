//! The table of options: names, defaults, allowed values, meaning and the reason of each default.

use std::time::Duration;

use super::draft::OrchestratorKind;
use super::otlp::OTLP_OPTIONS;
use super::schema::OptionValue::{Bytes, Flag, Integer, List, Seconds, Text};
use super::schema::{DAY_MS, EnvOption, HOUR_MS, MINUTE_MS, set};
use super::values::{self, OptionError};
use crate::settings::{DashboardAccess, LogFormat};
use crate::text::entries;
use crate::url_template::{POD_URL, UrlTemplate};
use crate::{event_targets, fixed_functions, jobs, waiting_page};

pub(super) const FUNCTION_DOMAINS: &str = "SlimFaas__FunctionDomains";
pub(super) const LISTEN_ADDRESS: &str = "SlimFaas__Listen__Address";
pub(super) const LOG_FILTER: &str = "SlimFaas__Log__Filter";
pub(super) const NAMESPACE: &str = "SlimFaas__Namespace";
pub(super) const NAMESPACE_LABEL: &str = "SlimFaas__NamespaceLabel";
pub(super) const ORCHESTRATOR: &str = "SlimFaas__Orchestrator";
pub(super) const PEER_NODES: &str = "SlimFaas__Peer__Nodes";
pub(super) const PORTS: &str = "SlimFaas__Ports";

/// Lists all options, in the order of the reference page.
pub(super) fn all_options() -> impl Iterator<Item = &'static EnvOption> {
    common_options().chain(ADVANCED_OPTIONS)
}

pub(super) fn common_options() -> impl Iterator<Item = &'static EnvOption> {
    OPTIONS.iter().chain(OTLP_OPTIONS)
}

/// Converts a number that the option's range keeps within `T`.
fn narrow<T: TryFrom<u64>>(number: u64) -> T {
    T::try_from(number)
        .ok()
        .expect("the option's range fits its type")
}

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;

/// The general options, in the order of the reference page.
const OPTIONS: &[EnvOption] = &[
    EnvOption {
        names: &[NAMESPACE, "NAMESPACE"],
        default: "default",
        doc: "The gateway's own namespace, whose functions external callers reach by their plain names. When \
              not set, a pod uses the one it runs in.",
        value: Text("a namespace's name", |draft, text| {
            set(&mut draft.config.namespace, values::namespace(text))
        }),
    },
    EnvOption {
        names: &[NAMESPACE_LABEL],
        default: "",
        doc: "The label by which further namespaces \
              [join at run time](../operations/namespaces.md#namespaces-that-come-and-go). The \
              gateway's service account then needs a ClusterRole.",
        value: Text("one label as `KEY=VALUE`", |draft, text| {
            draft.config.namespace_label = Some(values::namespace_label(text)?);
            Ok(())
        }),
    },
    EnvOption {
        names: &["SlimFaas__NamespacePolicy"],
        default: "",
        doc: "The [policy for many namespaces](../guides/policy.md). Set it by the chart's value \
              `policy`, because the node agents and the admission policy need it too.",
        value: Text("JSON", |draft, text| {
            draft.config.namespace_policy = Some(values::namespace_policy(text)?);
            Ok(())
        }),
    },
    EnvOption {
        names: &["SlimFaas__WorkloadKinds"],
        default: "",
        doc: "[Custom resources](kubernetes.md#other-kinds-of-workloads) that can be \
              functions or members, such as `argoproj.io/v1alpha1/Rollout/rollouts`.",
        value: List(
            "`group/version/Kind/resource`, separated by commas, or the chart's rows as JSON",
            |draft, text| {
                draft.config.workload_kinds = crate::workload_kinds::parse(text)?;
                Ok(())
            },
        ),
    },
    EnvOption {
        names: &["SlimFaas__Services__Ports"],
        default: "",
        doc: "Ports on which the gateways accept connections for \
              [Services](../guides/services.md), one for each port of a function. The range must \
              not contain another port of the gateway. Without it, no Service leads to a \
              gateway.",
        value: Text("a range such as `20000-21999`", |draft, text| {
            draft.config.service_ports = Some(values::port_range(text)?);
            Ok(())
        }),
    },
    EnvOption {
        names: &["SlimFaas__Services__PolicyKinds"],
        default: "",
        doc: "The kinds of the \
              [policies of network plugins](../operations/security.md#policies-of-network-plugins). \
              Set it by the chart's value `services.policyKinds`, which also grants the permissions.",
        value: List(
            "`group/version/Kind/resource/Scope`, separated by commas",
            |draft, text| {
                draft.config.policy_kinds = crate::policy_kinds::parse(text)?;
                Ok(())
            },
        ),
    },
    EnvOption {
        names: &["SlimFaas__ReleaseRequests__Percent"],
        default: "0",
        doc: "Percentage of their CPU and memory requests that frozen pods with \
              `SlimFaas/ReleaseRequests` [release](../guides/freezing.md#releasing-requests). With \
              80, a node holds at most five times as many.",
        value: Integer(0..=95, |draft, n| draft.config.release_percent = narrow(n)),
    },
    EnvOption {
        names: &["SlimFaas__Hostname", "HOSTNAME"],
        default: "slimfaas-0",
        doc: "This gateway's name among its peers. Kubernetes sets it to the pod's name.",
        value: Text("a pod's name", |draft, text| {
            set(&mut draft.config.pod_name, Ok(text.trim().to_owned()))
        }),
    },
    EnvOption {
        names: &[ORCHESTRATOR, "SLIMFAAS_ORCHESTRATOR"],
        default: "",
        doc: "Where functions run: `Kubernetes`; `Local` or `Process`, child processes of local \
              mode; `Mock`, the fixed list of `MOCK_KUBERNETES_FUNCTIONS`. When not set: `Mock` \
              if there is such a list, else `Kubernetes`.",
        value: Text("`Kubernetes`, `Local`, `Process`, `Mock`", |draft, text| {
            set(&mut draft.orchestrator, OrchestratorKind::parse(text))
        }),
    },
    EnvOption {
        names: &["SlimFaas__MockKubernetesFunctions", fixed_functions::KEY],
        default: "",
        doc: "A fixed list of functions that run elsewhere, for docker-compose: \
              `{\"Functions\":[{\"Name\":\"fibonacci\",\"NumberParallelRequest\":1}]}`. Each may \
              have `Annotations` (a map) and a `Url`. They are not scaled.",
        value: Text("JSON", |draft, text| {
            set(&mut draft.functions, Ok(Some(text.to_owned())))
        }),
    },
    EnvOption {
        names: &["SlimFaas__BaseFunctionUrl", "BASE_FUNCTION_URL"],
        default: POD_URL,
        doc: "The address of functions, with `{function_name}`, `{namespace}`, `{service_name}`, \
              `{pod_name}`, `{pod_ip}`, `{pod_port}` (see `SlimFaas/Port`) or `{pod_port_N}` \
              (counted from 0). A path is prepended to the request's path. By default each pod's \
              own address, so that the gateway balances requests and a terminating pod gets none.",
        value: Text("`http://…`, `https://…`", |draft, text| {
            // Also stored if it is invalid, so that nothing is checked against another one.
            text.clone_into(&mut draft.config.base_function_url);
            UrlTemplate::parse(text)?;
            Ok(())
        }),
    },
    EnvOption {
        names: &["SlimFaas__BaseFunctionPodUrl", "BASE_FUNCTION_POD_URL"],
        default: "",
        doc: "The address of one replica, for events, metrics and API documents, with the same \
              placeholders. When not set: `SlimFaas__BaseFunctionUrl`; if all pods share that, \
              `{pod_ip}:{pod_port}` with its scheme \
              ([function-urls.md](../guides/function-urls.md)).",
        value: Text("`http://…`, `https://…`", |draft, text| {
            draft.config.base_function_pod_url = Some(text.to_owned());
            UrlTemplate::parse(text)?;
            Ok(())
        }),
    },
    EnvOption {
        names: &["SlimFaas__AllowUnsecureSsl", "SLIMFAAS_ALLOW_UNSECURE_SSL"],
        default: "false",
        doc: "Accept any certificate from `https://` functions and event targets, which lets an \
              attacker on the network impersonate them. Prefer naming their CA in \
              `SSL_CERT_FILE`.",
        value: Flag(|draft, on| draft.config.skips_tls_verification = on),
    },
    EnvOption {
        names: &[PORTS, "SLIMFAAS_PORTS"],
        default: "5000",
        doc: "Ports to listen on; all serve the same routes. `0` is any free port.",
        value: List("ports, separated by commas", |draft, text| {
            set(&mut draft.config.listen.ports, values::ports(text))
        }),
    },
    EnvOption {
        names: &[LISTEN_ADDRESS],
        default: "::",
        doc: "Address to listen on. `::` is all addresses, including IPv4; on machines without \
              IPv6 use `0.0.0.0`.",
        value: Text("an IP address", |draft, text| {
            set(&mut draft.config.listen.address, values::address(text))
        }),
    },
    EnvOption {
        names: &["SlimFaas__Peer__Port"],
        default: "3262",
        doc: "Port for the traffic between gateways, on the same address as the other ports. It \
              must be the same on all gateways. Connections are authenticated with the peer key.",
        value: Integer(1..=65_535, |draft, n| draft.config.peer.port = narrow(n)),
    },
    EnvOption {
        names: &["SlimFaas__Peer__KeyFile"],
        default: "",
        doc: "A file with the key that all gateways share, such as a mounted Secret: a line of \
              at least 32 random characters (`openssl rand -base64 32`). When not set, gateways \
              on Kubernetes create and share the Secret `slimfaas-peer`; nodes of \
              `SlimFaas__Peer__Nodes` need the file. Further lines are older keys, which are \
              accepted, and tried if a peer refuses the first. To rotate keys without downtime, \
              insert the new key before the old one, and remove the old one when every node has \
              reloaded the file (every 5 seconds).",
        value: Text("a file's path", |draft, text| {
            set(&mut draft.config.peer.key_file, Ok(Some(text.into())))
        }),
    },
    EnvOption {
        names: &[PEER_NODES],
        default: "",
        doc: "All gateways, including this one, if functions are a fixed list: \
              `slimfaas-0=gateway-a:3262,slimfaas-1=gateway-b:3262`, each with its \
              `SlimFaas__Hostname` and the address of its peer port. All of them must run at the \
              very first start. To remove nodes, restart all of them with the shorter list. On \
              Kubernetes gateways discover each other.",
        value: List("`name=host:port`, separated by commas", |draft, text| {
            set(&mut draft.config.peer.nodes, values::nodes(text))
        }),
    },
    EnvOption {
        names: &["SlimFaas__TrafficThreads"],
        default: "auto",
        doc: "Threads that serve requests, each with its own listener and connections to \
              functions. `auto` is the number of CPUs that the process may use. With a \
              container's CPU limit this is the limit rounded down (at least 1), which avoids \
              throttling.",
        value: Text("`auto`, or 1 to 1024", |draft, text| {
            set(&mut draft.config.traffic_threads, values::threads(text))
        }),
    },
    EnvOption {
        names: &["SlimFaas__TrustedProxies"],
        default: "",
        doc: "Ingresses and load balancers in front of the gateway: `10.0.0.7,10.244.0.0/16`. \
              Memory, disk and connections are shared fairly between client addresses. For \
              requests from these proxies, the client is the last address of `X-Forwarded-For`. \
              Without this option, that holds for the [ingress \
              controllers](kubernetes.md#clients-behind-a-proxy) that the gateway recognizes. All \
              clients behind any other proxy count as one. The header never makes a caller \
              internal. All requests from a listed address are external, and so are those from a \
              listed network that have a [forwarding header](kubernetes.md#proxies), which a TCP \
              connection never has. This protects only the gateway's routes and Services without \
              a selector. For other Services and pod addresses, the proxy's pods need \
              `SlimFaas/DefaultTrust: Untrusted`.",
        value: List(
            "IP addresses and networks, separated by commas",
            |draft, text| set(&mut draft.config.trusted_proxies, values::networks(text)),
        ),
    },
    EnvOption {
        names: &["SlimFaas__ProxyNamespaces"],
        default: "kube-system",
        doc: "The namespaces of ingress controllers. Only their pods, and those of the gateway's \
              namespace, count as [proxies](kubernetes.md#clients-behind-a-proxy) by a label or \
              by a network in `SlimFaas__TrustedProxies`.",
        value: List("names, separated by commas", |draft, text| {
            let namespaces = entries(text).map(values::namespace).collect();
            set(&mut draft.config.proxy_namespaces, namespaces)
        }),
    },
    EnvOption {
        names: &["SlimFaas__MonitoringCallers"],
        default: "monitoring/*",
        doc: "The workloads that read `/metrics` of a cluster-wide gateway without a token, as \
              `namespace/workload` or `namespace/*`. The chart sets it to \
              `agent.monitoring.callers`.",
        value: List("callers, separated by commas", |draft, text| {
            let callers = entries(text).map(values::caller).collect();
            set(&mut draft.config.monitoring_callers, callers)
        }),
    },
    EnvOption {
        names: &["SlimFaas__HidePrivateFunctions"],
        default: "false",
        doc: "Hides private functions and jobs from external callers in the status and wake \
              routes, which include them by default as in SlimFaas (.NET). `/metrics` then needs \
              the viewer's or administrator's token ([api.md](api.md#hiding-private-functions)).",
        value: Flag(|draft, on| draft.config.hides_private = on),
    },
    EnvOption {
        names: &["SlimFaas__CorsAllowOrigin", "SLIMFAAS_CORS_ALLOW_ORIGIN"],
        default: "",
        doc: "Origins whose pages may call functions and read the responses, as browsers send \
              them, separated by commas; `*` is any. When not set: `*`, and in local mode none, \
              so that web pages cannot reach processes on a developer's machine. A page of \
              another origin never has the permissions of the pod whose browser shows it, unless \
              its origin is listed here (`*` is not enough).",
        value: Text("`*`, or origins", |draft, text| {
            set(&mut draft.cors, values::origins(text).map(Some))
        }),
    },
    EnvOption {
        names: &["SlimFaas__AllowedHosts"],
        default: "",
        doc: "Further host names of the gateway, separated by commas; `.example.com` includes \
              all subdomains. Always allowed: IP addresses, `localhost`, and in a cluster the \
              names of Services. The local mode rejects requests for other names, and in a \
              cluster they cannot administer queues. This prevents DNS rebinding, where a web \
              page makes its own domain resolve to the gateway. No function can take these names.",
        value: List("names, separated by commas", |draft, text| {
            set(&mut draft.config.allowed_hosts, values::hosts(text))
        }),
    },
    EnvOption {
        names: &[FUNCTION_DOMAINS],
        default: "",
        doc: "Domains whose host names belong to functions: each is served at the root of \
              `NAME.DOMAIN` and `NAME.NAMESPACE.DOMAIN` ([host \
              routing](../guides/web-applications.md#host-routing)). Other names in these domains \
              get 404, unless they are in `SlimFaas__AllowedHosts`. The local mode always has \
              `localhost`.",
        value: List("domains, separated by commas", |draft, text| {
            set(&mut draft.config.function_domains, values::domains(text))
        }),
    },
    EnvOption {
        names: &["SlimFaas__HostNamespaces"],
        default: "",
        doc: "Grants host names to namespaces, as in `www.example.com=shop`. With a cluster-wide \
              gateway, `SlimFaas/Hosts` of another namespace can otherwise list only names below \
              `NAMESPACE.DOMAIN`.",
        value: List("`HOST=NAMESPACE`, separated by commas", |draft, text| {
            let grants = entries(text).map(values::host_grant).collect();
            set(&mut draft.config.host_namespaces, grants)
        }),
    },
    EnvOption {
        names: &["SlimFaas__WaitingPageTemplate"],
        default: "",
        doc: "A [template](../guides/web-applications.md#your-own-page) that replaces the \
              built-in waiting page.",
        value: Text("HTML, up to 16 KiB", |draft, text| {
            waiting_page::validate(text)?;
            set(&mut draft.config.waiting_page, Ok(Some(text.to_owned())))
        }),
    },
    EnvOption {
        names: &[
            "SlimFaas__PodScaledUpByDefaultWhenInfrastructureHasNeverCalled",
            "POD_SCALED_UP_BY_DEFAULT_WHEN_INFRASTRUCTURE_HAS_NEVER_CALLED",
        ],
        default: "false",
        doc: "Functions that were never called count as called when the gateway starts.",
        value: Flag(|draft, on| draft.config.awake_when_never_called = on),
    },
    EnvOption {
        names: &["SlimFaas__MetricsScraping__ScrapeIntervalMilliseconds"],
        default: "5000",
        doc: "Interval at which the leader scrapes the metrics that triggers of `SlimFaas/Scale` \
              use, unless the annotation names another one.",
        value: Integer(1000..=300_000, |draft, millis| {
            draft.config.scrape_interval = Duration::from_millis(millis);
        }),
    },
    EnvOption {
        names: &["SlimFaas__DrainDelaySeconds"],
        default: "",
        doc: "Time without a new call after which a [stopping \
              gateway](../operations/upgrade.md#stopping-a-gateway) closes its ports. Raise it if \
              your ingress controller takes longer to remove a pod from its routes. Outside \
              Kubernetes, the time counts from the signal. When not set: 20 on Kubernetes, else 0.",
        value: Seconds(0..=HOUR_MS, |draft, time| draft.drain_delay = Some(time)),
    },
    EnvOption {
        names: &["SlimFaas__DrainTimeoutSeconds"],
        default: "30",
        doc: "Time for which requests may go on after a stopping gateway has closed its ports. On \
              Kubernetes, calls have ended by then, so it mostly limits streams such as WebSockets.",
        value: Seconds(0..=HOUR_MS, |draft, time| draft.config.drain_timeout = time),
    },
    EnvOption {
        names: &["SlimFaas__Limits__MemoryBytes"],
        default: "",
        doc: "Memory from which the gateway derives its budgets \
              ([sizing.md](../operations/sizing.md)). When not set: the container's memory limit, \
              if it has one.",
        value: Bytes(60 * MIB..=TIB, |draft, n| {
            draft.config.limits.memory_bytes = Some(n)
        }),
    },
    EnvOption {
        names: &[
            "SlimFaas__Limits__Connections",
            "Kestrel__Limits__MaxConcurrentConnections",
        ],
        default: "",
        doc: "Concurrent client connections, plus requests beyond the first on each HTTP/2 \
              connection; a head over 16 KiB counts as one more for each 40 KiB. When not set: \
              derived from the memory limit, and at most 16384. The effective limit is logged at \
              start, and is at most 3 for each 8 open files. At the limit, the client address \
              with most connections loses some, idle ones first.",
        value: Integer(1..=1_000_000, |draft, n| {
            draft.config.limits.connections = Some(n)
        }),
    },
    EnvOption {
        names: &[
            "SlimFaas__Limits__HeaderBytes",
            "Kestrel__Limits__MaxRequestHeadersTotalSize",
        ],
        default: "64KiB",
        doc: "Maximum total size of a request's headers. Twice Kestrel's limit, for tokens and \
              cookies; each connection may buffer as much.",
        // hyper requires a buffer of at least 8 KiB.
        value: Bytes(8 * KIB..=MIB, |draft, n| {
            draft.config.limits.header_bytes = narrow(n)
        }),
    },
    EnvOption {
        names: &[
            "SlimFaas__Limits__BodyBytes",
            "Kestrel__Limits__MaxRequestBodySize",
            // Spelled so in SlimFaas (.NET).
            "SLIMFASS_MAX_REQUEST_BODY_SIZE",
        ],
        default: "16GiB",
        doc: "Maximum size of a request body. Bodies are streamed and need no memory, so this \
              only stops endless ones.",
        value: Bytes(0..=1024 * TIB, |draft, n| {
            draft.config.limits.body_bytes = n
        }),
    },
    EnvOption {
        names: &[
            "SlimFaas__Limits__WakeTimeoutMilliseconds",
            "TIME_MAXIMUM_WAIT_FOR_AT_LEAST_ONE_POD_STARTED_FOR_SYNC_FUNCTION",
        ],
        default: "",
        doc: "The longest wait of a synchronous call for its function to start. When not set: \
              the workload's progress deadline, which is at least ten minutes, or an \
              `HttpTimeout` that is longer than that or shorter than its default.",
        value: Integer(0..=DAY_MS, |draft, millis| {
            draft.config.limits.wake_timeout = Some(Duration::from_millis(millis))
        }),
    },
    EnvOption {
        names: &["SlimFaas__Limits__SlotTimeoutSeconds"],
        default: "120",
        doc: "The longest wait for a free slot of a running function. The default of \
              `HttpTimeout`, after which callers give up.",
        value: Seconds(0..=DAY_MS, |draft, time| {
            draft.config.limits.slot_timeout = time
        }),
    },
    EnvOption {
        names: &[
            "SlimFaas__Store__Directory",
            "SlimData__Directory",
            "SLIMDATA_DIRECTORY",
        ],
        default: "",
        doc: "A directory for queued requests, used by this process only. When not set: \
              `/var/lib/slimfaas` on Kubernetes, a part of the state directory in local mode, and \
              for a fixed list `slimfaas-{hostname}-{port}` in the temporary directory. With \
              `none`, there is no store, except in local mode, and asynchronous calls get 503.",
        value: Text("a directory", |draft, text| {
            set(&mut draft.config.store_directory, Ok(Some(text.into())))
        }),
    },
    EnvOption {
        names: &["SlimFaas__Store__VolumeBytes"],
        default: "",
        doc: "Space that the directory may use, if less than its file system has. On Kubernetes, \
              the limits in the pod's spec apply too, such as the `sizeLimit` of an `emptyDir`.",
        value: Bytes(8 * MIB..=1024 * TIB, |draft, n| {
            draft.config.store_volume_bytes = Some(n)
        }),
    },
    EnvOption {
        names: &["SlimFaas__Store__MaxClusterVersion"],
        default: "",
        doc: "Latest cluster version to which this gateway agrees. Set it to \
              `slimfaas_store_version` before an upgrade, to keep a rollback possible. When not \
              set: the latest version of this release.",
        value: Text("1 or more", |draft, text| {
            let Ok(version @ 1..) = text.parse::<u32>() else {
                return Err(OptionError::allowed("1 or more"));
            };
            draft.config.store_version_max = Some(version);
            Ok(())
        }),
    },
    EnvOption {
        names: &["SlimFaas__Queue__ElementsPerFunction"],
        default: "1000000",
        doc: "Maximum queued requests and dead letters of one function, of which one client may \
              have eight ninths. They need disk space, not memory.",
        value: Integer(1..=1_000_000_000, |draft, n| {
            draft.config.queue.function_requests = n
        }),
    },
    EnvOption {
        names: &["SlimFaas__Queue__BytesPerFunction"],
        default: "",
        doc: "Maximum bytes of one function's requests, dead letters and idempotency keys, and \
              likewise of its unread responses. One client may have eight ninths. \
              When not set: half of \
              `SlimFaas__Queue__Bytes`.",
        value: Bytes(MIB..=1024 * TIB, |draft, n| {
            draft.config.queue.function_bytes = Some(n)
        }),
    },
    EnvOption {
        names: &["SlimFaas__Queue__CallbackNetworks"],
        default: "",
        doc: "Addresses that [result callbacks](../guides/durable-calls.md#result-callbacks) may \
              connect to: `public,10.96.7.1/32`. The default is `public`, which excludes the \
              cluster's own networks, and in local mode this machine too. `none` allows only \
              callbacks to functions. Link-local addresses and the pods and Services of private \
              functions are never allowed.",
        value: List(
            "`public`, IP addresses and networks, separated by commas; or `none`",
            |draft, text| {
                draft.config.callback_networks = Some(values::callback_networks(text)?);
                Ok(())
            },
        ),
    },
    EnvOption {
        names: &["SlimFaas__Queue__IdentityHeaders"],
        default: "",
        doc: "Headers in which your ingress names the user, besides [those that are \
              recognized](../guides/durable-calls.md#scope-of-a-key). Users with different values \
              do not share idempotency keys.",
        value: List("names of headers, separated by commas", |draft, text| {
            draft.config.identity_headers = values::header_names(text)?;
            Ok(())
        }),
    },
    EnvOption {
        names: &["SlimFaas__Queue__DeadLetterAgeSeconds"],
        default: "604800",
        doc: "How long dead letters are kept. A week leaves time to investigate. `0` is no limit.",
        value: Seconds(0..=366 * DAY_MS, |draft, time| {
            draft.config.queue.dead_age = time
        }),
    },
    EnvOption {
        names: &["SlimFaas__Queue__BodyBytes"],
        default: "1GiB",
        doc: "Maximum body size of an asynchronous call; beyond it callers get 413. Bodies over \
              192 KiB are streamed to files on every gateway and need no memory. \
              `SlimFaas__Limits__BodyBytes` applies too, and no body may be larger than a \
              client's share of `SlimFaas__Queue__BytesPerFunction`.",
        value: Bytes(192 * KIB..=1024 * TIB, |draft, n| {
            draft.config.queue.body_bytes = n
        }),
    },
    EnvOption {
        names: &["SlimFaas__AdminTokenFile"],
        default: "",
        doc: "A file whose first line is a token of at least 32 characters, such as a mounted \
              Secret. Requests with it (`Authorization: Bearer …`) may use `/async-functions/…` \
              of every function, also from outside. It is reloaded every 5 seconds. Without a \
              file, gateways on Kubernetes create and share the Secret `slimfaas-admin`.",
        value: Text("a file's path", |draft, text| {
            set(&mut draft.config.admin_token_file, Ok(Some(text.into())))
        }),
    },
    EnvOption {
        names: &["SlimFaas__ViewerTokenFile"],
        default: "",
        doc: "A file with a read-only token, in the format of `SlimFaas__AdminTokenFile`. The \
              token grants access to everything on the dashboard except logs and the content of \
              queued requests.",
        value: Text("a file's path", |draft, text| {
            set(&mut draft.config.viewer_token_file, Ok(Some(text.into())))
        }),
    },
    EnvOption {
        names: &["SlimFaas__EnableFront"],
        default: "true",
        doc: "Serve the [dashboard](../operations/dashboard.md), and the page at `/` of the \
              gateway's port.",
        value: Flag(|draft, on| draft.config.dashboard.is_enabled = on),
    },
    EnvOption {
        names: &["SlimFaas__Dashboard__Port"],
        default: "",
        doc: "The dashboard's port. It is not one of the gateway's, so that pages of functions \
              have another origin. When not set: 5001, in local mode 30019, or any free one if \
              that is in use.",
        value: Integer(0..=65_535, |draft, n| {
            draft.config.dashboard.port = Some(narrow(n))
        }),
    },
    EnvOption {
        names: &["SlimFaas__Dashboard__Access"],
        default: "Token",
        doc: "`Everyone`: the dashboard's port needs no token and grants administrator access to \
              every client. Use it only if the port is reachable solely through an authenticating \
              proxy.",
        value: Text("`Token`, `Everyone`", |draft, text| {
            draft.config.dashboard.access = match text.to_ascii_lowercase().as_str() {
                "token" => DashboardAccess::Token,
                "everyone" => DashboardAccess::Everyone,
                _ => return Err(OptionError::allowed("Token or Everyone")),
            };
            Ok(())
        }),
    },
    EnvOption {
        names: &[LOG_FILTER, "RUST_LOG"],
        default: "info",
        doc: "Log levels: one for all, or per module as in `info,slimfaas_store=debug`; \
              `slimfaas` covers all of the gateway. `openraft` is off unless it is named: it logs each \
              attempt to reach an unavailable node, and the gateway logs the relevant events \
              itself. The local mode shows \
              only warnings and changes of replicas by default.",
        value: Text(
            "`error`, `warn`, `info`, `debug`, `trace`, `off`, `part=level`",
            |draft, text| set(&mut draft.config.log.filter, values::log_filter(text)),
        ),
    },
    EnvOption {
        names: &["SlimFaas__Log__Format"],
        default: "text",
        doc: "Log format: human-readable `text`, or `json` for log collectors.",
        value: Text("`text`, `json`", |draft, text| {
            draft.config.log.format = match text.to_ascii_lowercase().as_str() {
                "text" => LogFormat::Text,
                "json" => LogFormat::Json,
                _ => return Err(OptionError::allowed("text or json")),
            };
            Ok(())
        }),
    },
    EnvOption {
        names: &["NO_COLOR"],
        default: "",
        doc: "Any value disables colors, even on a terminal (no-color.org).",
        value: Text("any", |draft, text| {
            set(&mut draft.config.log.no_color, Ok(!text.is_empty()))
        }),
    },
    EnvOption {
        names: &["SlimFaas__SubscribeEvents", "SLIMFAAS_SUBSCRIBE_EVENTS"],
        default: "",
        doc: "Addresses that get events besides functions: \
              `reload=>http://10.0.0.9:5002;http://audit/in,paid=>…`. An event's path and query \
              are appended to the URL. Every client of the gateway may publish to them; with \
              `Private:paid=>…` only internal callers of its own namespace may.",
        value: List("`event=>url;url`, separated by commas", |draft, text| {
            draft.config.event_targets = event_targets::parse(text)?;
            Ok(())
        }),
    },
    EnvOption {
        names: &["SlimFaas__Events__Deliveries"],
        default: "1024",
        doc: "Concurrent deliveries of events, at most 16 to one replica; others wait. Each may \
              need a file descriptor and 128 KiB. A namespace can always have one, even beyond \
              this limit.",
        value: Integer(1..=100_000, |draft, n| {
            draft.config.events.deliveries = narrow(n)
        }),
    },
    EnvOption {
        names: &["SlimFaas__Events__BodyBytes"],
        default: "500MiB",
        doc: "Maximum size of an event body; beyond it publishers get 413. It is kept until its \
              last delivery has ended. `SlimFaas__Limits__BodyBytes` applies too.",
        value: Bytes(0..=TIB, |draft, n| draft.config.events.body_bytes = n),
    },
    EnvOption {
        names: &["SlimFaas__JobsConfiguration", jobs::KEY],
        default: "",
        doc: "Jobs and their schedules ([jobs.md](../guides/jobs.md)): \
              `{\"Configurations\":{\"report\":{\"Image\":\"example/report:1\"}}}`. The legacy \
              format is accepted too.",
        value: Text("JSON", |draft, text| {
            let (configuration, warnings) = jobs::parse(text)?;
            draft.config.jobs_configuration = configuration;
            draft.warnings.extend(warnings);
            Ok(())
        }),
    },
    EnvOption {
        names: &["SlimFaas__Jobs__WaitingPerJob"],
        default: "1000",
        doc: "Runs of one job that wait for a slot; beyond it callers get 429.",
        value: Integer(1..=100_000, |draft, n| {
            draft.config.jobs.waiting_per_job = narrow(n)
        }),
    },
    EnvOption {
        names: &["SlimFaas__Jobs__Waiting"],
        default: "10000",
        doc: "Waiting runs of all jobs. Each needs a few hundred bytes of memory on every gateway.",
        value: Integer(1..=100_000, |draft, n| {
            draft.config.jobs.waiting = narrow(n)
        }),
    },
    EnvOption {
        names: &["SlimFaas__Jobs__SchedulesPerJob"],
        default: "100",
        doc: "Schedules of one job that were created over HTTP; beyond it callers get 429.",
        value: Integer(1..=10_000, |draft, n| {
            draft.config.jobs.schedules_per_job = narrow(n)
        }),
    },
    EnvOption {
        names: &["SlimFaas__Jobs__Schedules"],
        default: "1000",
        doc: "Schedules of all jobs that were created over HTTP.",
        value: Integer(1..=10_000, |draft, n| {
            draft.config.jobs.schedules = narrow(n)
        }),
    },
];

/// The options that no guide or manifest needs.
pub(super) const ADVANCED_OPTIONS: &[EnvOption] = &[
    EnvOption {
        names: &[
            "SlimFaas__Limits__HeadersTimeoutSeconds",
            "Kestrel__Limits__RequestHeadersTimeout",
        ],
        default: "30",
        doc: "Timeout for all headers of a request: from its first byte, and for the first \
              request of a connection (also over HTTP/2) from the start of the connection. \
              Headers fit into a few packets, so slower clients are most likely attacks.",
        value: Seconds(1000..=HOUR_MS, |draft, time| {
            draft.config.limits.headers_timeout = time
        }),
    },
    EnvOption {
        names: &[
            "SlimFaas__Limits__KeepAliveTimeoutSeconds",
            "Kestrel__Limits__KeepAliveTimeout",
        ],
        default: "300",
        doc: "How long a connection may be idle between two requests. Longer than in load \
              balancers (often 60 seconds), so that the gateway does not close a connection while \
              they send a request on it.",
        value: Seconds(1000..=DAY_MS, |draft, time| {
            draft.config.limits.keep_alive_timeout = time
        }),
    },
    EnvOption {
        names: &[
            "SlimFaas__Limits__BodyBytesPerSecond",
            "Kestrel__Limits__MinRequestBodyDataRate__BytesPerSecond",
        ],
        default: "240",
        doc: "Minimum average rate at which a client must send a body: Kestrel's limit. Slower \
              clients would block a slot of a function. `0` is no limit.",
        value: Bytes(0..=GIB, |draft, n| {
            draft.config.limits.body_bytes_per_second = n
        }),
    },
    EnvOption {
        names: &[
            "SlimFaas__Limits__BodyRateGraceSeconds",
            "Kestrel__Limits__MinRequestBodyDataRate__GracePeriod",
        ],
        default: "10",
        doc: "Grace period at the start of a body before the minimum body rate applies: \
              Kestrel's value, enough for a pause of a mobile network.",
        value: Seconds(1000..=HOUR_MS, |draft, time| {
            draft.config.limits.body_rate_grace = time
        }),
    },
    EnvOption {
        names: &["SlimFaas__Limits__BufferedBytes"],
        default: "",
        doc: "Memory for bodies that are buffered: of asynchronous calls, events, jobs, and \
              calls that may be retried. When it is full, stalled bodies and those of the client \
              with most of them are rejected with 503, asynchronous calls with 429. Copies take \
              as much again. When not set: derived from the memory limit, and at most 24 MiB.",
        value: Bytes(4 * MIB..=TIB, |draft, n| {
            draft.config.limits.buffered_bytes = Some(n)
        }),
    },
    EnvOption {
        names: &[
            "SlimFaas__Limits__ResponseBytesPerSecond",
            "Kestrel__Limits__MinResponseDataRate__BytesPerSecond",
        ],
        default: "240",
        doc: "Minimum rate at which a client must read a response: Kestrel's limit. Connections \
              of slower clients are closed, since they block a slot of a function. Time spent \
              waiting for the function does not count. `0` is no limit.",
        value: Bytes(0..=GIB, |draft, n| {
            draft.config.limits.response_bytes_per_second = n
        }),
    },
    EnvOption {
        names: &[
            "SlimFaas__Limits__ResponseRateGraceSeconds",
            "Kestrel__Limits__MinResponseDataRate__GracePeriod",
        ],
        default: "30",
        doc: "Grace period in which a client may read below the minimum response rate. Kestrel \
              has 5 seconds, plus the time that the pending bytes need at that rate, which is \
              minutes; 30 cover a phone's change of networks. A client that disappeared without \
              closing its connection, also one of a quiet WebSocket, is detected within twice \
              this time.",
        value: Seconds(1000..=HOUR_MS, |draft, time| {
            draft.config.limits.response_rate_grace = time
        }),
    },
    EnvOption {
        names: &[
            "SlimFaas__Limits__H2Streams",
            "Kestrel__Limits__Http2__MaxStreamsPerConnection",
        ],
        default: "256",
        doc: "Concurrent requests on one HTTP/2 connection. HTTP/2 recommends at least 100; a \
              gRPC client uses one connection for all its calls.",
        value: Integer(1..=10_000, |draft, n| {
            draft.config.limits.h2_streams = narrow(n)
        }),
    },
    EnvOption {
        names: &["SlimFaas__Limits__WaitingPerFunction"],
        default: "10000",
        doc: "Requests that wait for one function to wake or for a free slot; further ones get \
              503 at once. At most half of the effective number of connections, so that one slow \
              function cannot use all of them.",
        value: Integer(0..=1_000_000, |draft, n| {
            draft.config.limits.waiting_per_function = narrow(n)
        }),
    },
    EnvOption {
        names: &["SlimFaas__Limits__ConnectTimeoutSeconds"],
        default: "2",
        doc: "Timeout for connecting to a pod, after which another pod is tried. Within a \
              cluster it takes less than a millisecond; 2 seconds allow for one lost packet, \
              which is sent again after 1 second.",
        value: Seconds(10..=MINUTE_MS, |draft, time| {
            draft.config.limits.connect_timeout = time
        }),
    },
    EnvOption {
        names: &["SlimFaas__Limits__IdleUpstreamTimeoutSeconds"],
        default: "1",
        doc: "Lifetime of an idle HTTP/1.1 connection to a pod. Keep it below the server's \
              keep-alive timeout (2 seconds for Gunicorn, 5 for Node and Uvicorn), or a \
              POST can get 503 because the server closes its connection at that moment.",
        value: Seconds(0..=HOUR_MS, |draft, time| {
            draft.config.limits.idle_upstream_timeout = time
        }),
    },
    EnvOption {
        names: &["SlimFaas__Store__Ephemeral"],
        default: "false",
        doc: "Declares that the directory is deleted when the gateway ends. The last gateway \
              then delivers queued requests before it stops. On Kubernetes, this is detected from \
              the pod's spec.",
        value: Flag(|draft, on| draft.config.store_is_ephemeral = on),
    },
    EnvOption {
        names: &["SlimFaas__Queue__Elements"],
        default: "4000000",
        doc: "Maximum queued requests and dead letters of all functions.",
        value: Integer(1..=1_000_000_000, |draft, n| {
            draft.config.queue.total_requests = n
        }),
    },
    EnvOption {
        names: &["SlimFaas__Queue__Bytes"],
        default: "",
        doc: "Size of the store. Calls and responses each have a room of three quarters of it, \
              which clients [share](queue-rules.md). \
              When not set: an eighth of the volume, and at most 8 GiB. More than an eighth can \
              fill the volume, and is logged as a warning ([sizing.md](../operations/sizing.md)). \
              The smallest value among the gateways applies.",
        value: Bytes(MIB..=1024 * TIB, |draft, n| {
            draft.config.queue.total_bytes = Some(n)
        }),
    },
    EnvOption {
        names: &["SlimFaas__Queue__DiskReserveBytes"],
        default: "",
        doc: "Space on the store's volume that is reserved for the log and for accepted \
              requests. Asynchronous calls that would use it get 507. When not set: a sixteenth \
              of the volume, and at most 256 MiB.",
        value: Bytes(0..=1024 * TIB, |draft, n| {
            draft.config.queue.disk_reserve = Some(n)
        }),
    },
    EnvOption {
        names: &["SlimFaas__StatusStream__MaxSseClients"],
        default: "100",
        doc: "Concurrent readers of `/status-functions-stream`; further ones get 429. `0` is \
              10,000.",
        value: Integer(0..=10_000, |draft, n| {
            draft.config.dashboard.viewers = if n == 0 { 10_000 } else { narrow(n) };
        }),
    },
    EnvOption {
        names: &["SlimFaas__StatusStream__StateIntervalMilliseconds"],
        default: "1000",
        doc: "Interval between messages of `/status-functions-stream`. A new viewer causes an \
              earlier one, at most once a second without a token.",
        value: Integer(100..=60_000, |draft, n| {
            draft.config.dashboard.interval = Duration::from_millis(n)
        }),
    },
    EnvOption {
        names: &["SlimFaas__Events__AtOnce"],
        default: "1024",
        doc: "Maximum number of events in delivery; beyond it publishers get 429. Each may need \
              64 KiB for its body: 64 MiB in all. A stuck subscriber holds at most 272 events.",
        value: Integer(1..=100_000, |draft, n| {
            draft.config.events.at_once = narrow(n)
        }),
    },
    EnvOption {
        names: &["SlimFaas__Events__FileBytes"],
        default: "",
        doc: "Disk budget for event bodies over 64 KiB, which are kept in the store's directory, \
              or else in the temporary one; beyond it publishers get 429. A client may not use \
              more than it leaves free for others. When not set: 1/32 of the store's volume, or \
              without a store half of the disk, and at most 2 GiB. \
              `SlimFaas__Queue__DiskReserveBytes` applies too: below it publishers get 507.",
        value: Bytes(0..=1024 * TIB, |draft, n| {
            draft.config.events.file_bytes = Some(n)
        }),
    },
];
