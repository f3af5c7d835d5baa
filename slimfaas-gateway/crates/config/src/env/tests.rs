//! Tests of loading a whole environment.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

use slimfaas_model::access::visibility::CallerSelector;

use super::schema::OptionValue;
use super::*;
use crate::jobs::JobsConfiguration;
use crate::otlp::{BatchOptions, HistogramAggregation, Otlp, PropagatorName, TraceSampler};
use crate::{
    CorsOrigins, DashboardAccess, DashboardOptions, EventLimits, JobLimits, Limits, Listen, Log,
    LogFormat, OrchestratorConfig, PeerConfig, QueueLimits,
};

fn vars(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs
        .iter()
        .map(|(name, text)| ((*name).to_owned(), (*text).to_owned()))
        .collect()
}

fn messages(problems: &[Problem]) -> Vec<String> {
    problems.iter().map(ToString::to_string).collect()
}

fn defaults() -> Config {
    load([]).expect("the defaults are valid").config
}

/// `pairs` change the defaults by `change`, with these warnings.
#[track_caller]
fn check(pairs: &[(&str, &str)], change: impl FnOnce(&mut Config), warnings: &[&str]) {
    let mut expected = defaults();
    change(&mut expected);

    let loaded = load(vars(pairs)).expect("valid");

    assert_eq!(loaded.config, expected, "{pairs:?}");
    assert_eq!(messages(&loaded.warnings), warnings, "{pairs:?}");
}

#[track_caller]
fn check_invalid(pairs: &[(&str, &str)], problems: &[&str]) {
    let invalid = load(vars(pairs)).expect_err("invalid");
    assert_eq!(messages(&invalid.problems), problems, "{pairs:?}");
}

fn unusual_otlp() -> Otlp {
    let second = Duration::from_secs(1);
    Otlp {
        service_name: "x".into(),
        metric_interval: second,
        span_batches: BatchOptions {
            delay: 2 * second,
            ..default_batches()
        },
        log_batches: BatchOptions {
            delay: 2 * second,
            ..default_batches()
        },
        propagators: vec![PropagatorName::Jaeger],
        histograms: HistogramAggregation::Exponential,
        sampler: TraceSampler::Ratio {
            ratio: 1.0,
            follows_caller: true,
        },
        excluded_paths: vec!["/x".into()],
        // Nothing by default.
        ..Otlp::default()
    }
}

fn default_batches() -> BatchOptions {
    BatchOptions {
        delay: Duration::from_secs(1),
        ..BatchOptions::default()
    }
}

fn default_limits() -> Limits {
    Limits {
        connections: None,
        memory_bytes: None,
        headers_timeout: Duration::from_secs(30),
        keep_alive_timeout: Duration::from_secs(300),
        header_bytes: 65_536,
        body_bytes: 17_179_869_184,
        body_bytes_per_second: 240,
        body_rate_grace: Duration::from_secs(10),
        buffered_bytes: None,
        response_bytes_per_second: 240,
        response_rate_grace: Duration::from_secs(30),
        h2_streams: 256,
        waiting_per_function: 10_000,
        wake_timeout: None,
        slot_timeout: Duration::from_secs(120),
        connect_timeout: Duration::from_secs(2),
        idle_upstream_timeout: Duration::from_secs(1),
    }
}

fn default_queue() -> QueueLimits {
    QueueLimits {
        function_requests: 1_000_000,
        function_bytes: None,
        total_requests: 4_000_000,
        total_bytes: None,
        dead_age: Duration::from_secs(7 * 24 * 3600),
        body_bytes: 1 << 30,
        disk_reserve: None,
    }
}

fn default_events() -> EventLimits {
    EventLimits {
        at_once: 1024,
        deliveries: 1024,
        body_bytes: 500 << 20,
        file_bytes: None,
    }
}

#[test]
fn the_defaults() {
    let expected = Config {
        namespace: "default".into(),
        namespace_label: None,
        namespace_policy: None,
        workload_kinds: vec![],
        policy_kinds: vec![],
        pod_name: "slimfaas-0".into(),
        orchestrator: OrchestratorConfig::Kubernetes,
        listen: Listen {
            address: "::".parse().expect("an address"),
            ports: vec![5000],
        },
        traffic_threads: std::thread::available_parallelism()
            .expect("known here")
            .get(),
        trusted_proxies: vec![],
        callback_networks: None,
        service_ports: None,
        release_percent: 0,
        identity_headers: Vec::new(),
        hides_private: false,
        proxy_namespaces: vec!["kube-system".to_owned()],
        monitoring_callers: vec![CallerSelector::parse("monitoring/*").unwrap()],
        host_namespaces: [].into(),
        waiting_page: None,
        cors: CorsOrigins::Any,
        allowed_hosts: vec![],
        function_domains: vec![],
        base_function_url: "http://{pod_ip}:{pod_port}".into(),
        base_function_pod_url: None,
        skips_tls_verification: false,
        awake_when_never_called: false,
        scrape_interval: Duration::from_secs(5),
        store_directory: Some("/var/lib/slimfaas".into()),
        store_volume_bytes: None,
        store_is_ephemeral: false,
        store_is_temporary: false,
        store_version_max: None,
        queue: default_queue(),
        events: default_events(),
        event_targets: vec![],
        jobs: JobLimits {
            waiting_per_job: 1000,
            waiting: 10_000,
            schedules_per_job: 100,
            schedules: 1000,
        },
        jobs_configuration: JobsConfiguration::default(),
        admin_token_file: None,
        viewer_token_file: None,
        dashboard: DashboardOptions {
            is_enabled: true,
            port: None,
            access: DashboardAccess::Token,
            viewers: 100,
            interval: Duration::from_secs(1),
        },
        limits: default_limits(),
        log: Log {
            filter: "info".into(),
            format: LogFormat::Text,
            no_color: false,
        },
        peer: PeerConfig {
            port: 3262,
            key_file: None,
            nodes: vec![],
        },
        otlp: Otlp {
            service_name: "slimfaas".into(),
            metric_interval: Duration::from_secs(60),
            span_batches: default_batches(),
            log_batches: default_batches(),
            propagators: vec![PropagatorName::TraceContext, PropagatorName::Baggage],
            excluded_paths: [
                "/agent/",
                "/health",
                "/metrics",
                "/ready",
                "/status-function",
                "/wake-function",
            ]
            .map(Into::into)
            .into(),
            ..Otlp::default()
        },
        drain_delay: Duration::from_secs(20),
        drain_timeout: Duration::from_secs(30),
    };

    assert_eq!(
        load([]),
        Ok(Loaded {
            config: expected,
            warnings: vec![]
        })
    );
}

/// Returns limits that differ from their defaults, where they have one.
fn other_limits() -> Limits {
    let second = Duration::from_secs(1);
    Limits {
        connections: None,
        memory_bytes: None,
        headers_timeout: second,
        keep_alive_timeout: second,
        header_bytes: 1,
        body_bytes: 1,
        body_bytes_per_second: 1,
        body_rate_grace: second,
        buffered_bytes: None,
        response_bytes_per_second: 1,
        response_rate_grace: second,
        h2_streams: 1,
        waiting_per_function: 1,
        wake_timeout: None,
        slot_timeout: second,
        connect_timeout: second,
        idle_upstream_timeout: second,
    }
}

/// The options' defaults replace every field of the draft.
#[test]
fn every_field_has_an_option() {
    let second = Duration::from_secs(1);
    let config = Config {
        namespace: "x".into(),
        // Nothing by default, so that there is nothing to replace.
        namespace_label: None,
        namespace_policy: None,
        workload_kinds: vec![],
        policy_kinds: vec![],
        pod_name: "x".into(),
        orchestrator: OrchestratorConfig::Local,
        listen: Listen {
            address: "127.0.0.1".parse().expect("an address"),
            ports: vec![1],
        },
        traffic_threads: 99,
        // Nothing by default.
        trusted_proxies: vec![],
        callback_networks: None,
        service_ports: None,
        release_percent: 0,
        identity_headers: Vec::new(),
        hides_private: false,
        proxy_namespaces: vec![],
        monitoring_callers: vec![],
        host_namespaces: [].into(),
        waiting_page: None,
        cors: CorsOrigins::Listed(vec![]),
        // Nothing by default.
        allowed_hosts: vec![],
        function_domains: vec![],
        base_function_url: "x".into(),
        base_function_pod_url: None,
        skips_tls_verification: true,
        awake_when_never_called: true,
        scrape_interval: second,
        store_directory: None,
        store_volume_bytes: None,
        store_is_ephemeral: true,
        store_is_temporary: true,
        store_version_max: None,
        queue: QueueLimits {
            function_requests: 1,
            // Nothing by default.
            function_bytes: None,
            total_requests: 1,
            total_bytes: None,
            dead_age: second,
            body_bytes: 1,
            disk_reserve: None,
        },
        events: EventLimits {
            at_once: 1,
            deliveries: 1,
            body_bytes: 1,
            // Nothing by default.
            file_bytes: None,
        },
        event_targets: vec![],
        jobs: JobLimits {
            waiting_per_job: 1,
            waiting: 1,
            schedules_per_job: 1,
            schedules: 1,
        },
        // Nothing by default.
        jobs_configuration: JobsConfiguration::default(),
        admin_token_file: None,
        viewer_token_file: None,
        dashboard: DashboardOptions {
            is_enabled: false,
            // Nothing by default.
            port: None,
            access: DashboardAccess::Everyone,
            viewers: 1,
            interval: second * 2,
        },
        limits: other_limits(),
        log: Log {
            filter: "x".into(),
            format: LogFormat::Json,
            no_color: false,
        },
        // Neither key nor nodes by default, so that there is nothing to replace.
        peer: PeerConfig {
            port: 1,
            key_file: None,
            nodes: vec![],
        },
        otlp: unusual_otlp(),
        drain_delay: second,
        drain_timeout: second,
    };

    let other = ConfigDraft {
        config,
        ..ConfigDraft::default()
    };
    assert_eq!(load_onto(other, [], vec![]), load([]));
}

#[test]
fn flat_and_hierarchical_names() {
    for name in [
        "SLIMFAAS_PORTS",
        "SlimFaas__Ports",
        "slimfaas__ports",
        "SLIMFAAS__PORTS",
    ] {
        check(
            &[(name, "5000, 6000")],
            |config| config.listen.ports = vec![5000, 6000],
            &[],
        );
    }

    check(
        &[
            ("SlimFaas__Ports__1", "6000"),
            ("SlimFaas__Ports__0", "5000"),
            ("SLIMFAAS__PORTS__10", "7000"),
        ],
        |config| config.listen.ports = vec![5000, 6000, 7000],
        &[],
    );

    check(
        &[
            ("NAMESPACE", "demo"),
            ("SLIMFAAS_CORS_ALLOW_ORIGIN", "https://a.example"),
            (
                "BASE_FUNCTION_URL",
                "http://{function_name}.{namespace}.svc.cluster.local:5000",
            ),
            (
                "POD_SCALED_UP_BY_DEFAULT_WHEN_INFRASTRUCTURE_HAS_NEVER_CALLED",
                "True",
            ),
            ("RUST_LOG", "warn,hyper=error"),
        ],
        |config| {
            config.namespace = "demo".into();
            config.cors = CorsOrigins::Listed(vec!["https://a.example".into()]);
            config.base_function_url =
                "http://{function_name}.{namespace}.svc.cluster.local:5000".into();
            config.awake_when_never_called = true;
            config.log.filter = "warn,hyper=error".into();
        },
        &[],
    );
}

#[test]
fn kestrel_names_and_time_spans() {
    check(
        &[
            ("Kestrel__Limits__MaxRequestBodySize", "524288000"),
            ("Kestrel__Limits__KeepAliveTimeout", "00:02:00"),
            ("KESTREL__LIMITS__REQUESTHEADERSTIMEOUT", "00:00:05.5"),
            ("Kestrel__Limits__MaxRequestHeadersTotalSize", "32768"),
        ],
        |config| {
            config.limits.body_bytes = 524_288_000;
            config.limits.keep_alive_timeout = Duration::from_secs(120);
            config.limits.headers_timeout = Duration::from_millis(5500);
            config.limits.header_bytes = 32_768;
        },
        &[],
    );
}

#[test]
fn legacy_limits_take_effect() {
    let wait = (
        "TIME_MAXIMUM_WAIT_FOR_AT_LEAST_ONE_POD_STARTED_FOR_SYNC_FUNCTION",
        "10000",
    );
    check(
        &[wait],
        |config| config.limits.wake_timeout = Some(Duration::from_secs(10)),
        &[],
    );

    check(
        &[("SLIMFASS_MAX_REQUEST_BODY_SIZE", "100")],
        |config| config.limits.body_bytes = 100,
        &[],
    );
}

#[test]
fn translates_variables_of_the_dotnet_host() {
    check(
        &[("ASPNETCORE_URLS", "http://+:81/;http://*")],
        |config| config.listen.ports = vec![81, 80],
        &[],
    );
    check(
        &[("ASPNETCORE_HTTP_PORTS", "81;82")],
        |config| config.listen.ports = vec![81, 82],
        &[],
    );

    check(
        &[("ASPNETCORE_URLS", "https://+;http://localhost:81")],
        |config| {
            config.listen = Listen {
                address: [127, 0, 0, 1].into(),
                ports: vec![81],
            }
        },
        &[
            "ASPNETCORE_URLS: \"https://+\" is ignored; allowed: http://host:port (terminate TLS \
             at an ingress)",
        ],
    );

    let both = [
        ("ASPNETCORE_URLS", "http://+:81"),
        ("SLIMFAAS_PORTS", "5000"),
    ];
    check(
        &both,
        |_| {},
        &["ASPNETCORE_URLS: overridden by SlimFaas__Ports"],
    );

    check(
        &[
            ("Logging:LogLevel:Default", "DEBUG"),
            ("Logging__LogLevel__SlimData", "Warning"),
        ],
        |config| config.log.filter = "info,slimfaas=debug,slimfaas_store=warn".into(),
        &[],
    );

    for name in [
        "Logging__LogLevel__Default",
        "Logging__LogLevel__DotNext",
        "ASPNETCORE_HTTPS_PORTS",
        "Kestrel:X",
    ] {
        assert_eq!(
            load(vars(&[(name, "x")])).expect("valid").warnings.len(),
            1,
            "{name}"
        );
    }
}

#[test]
fn function_domains_must_leave_names_for_functions() {
    const DOMAINS: &str = "SlimFaas__FunctionDomains";
    check(
        &[(DOMAINS, "Apps.Example., b")],
        |config| config.function_domains = vec!["apps.example".into(), "b".into()],
        &[],
    );

    for (domain, allowed, reason) in [
        ("*.apps.example", "", "without port or wildcard"),
        ("10.0.0.1", "", "without port or wildcard"),
        (
            "apps.example",
            ".example",
            "all names in apps.example are the gateway's",
        ),
        (
            "svc.cluster.local",
            "",
            "all names in svc.cluster.local are the gateway's",
        ),
    ] {
        let invalid = load(vars(&[
            (DOMAINS, domain),
            ("SlimFaas__AllowedHosts", allowed),
        ]))
        .expect_err("invalid");
        assert!(invalid.to_string().contains(reason), "{invalid}");
    }
}

#[test]
fn an_invalid_waiting_page_prevents_the_start() {
    check_invalid(
        &[("SlimFaas__WaitingPageTemplate", "page.html")],
        &[
            "SlimFaas__WaitingPageTemplate: found \"page.html\"; allowed: the HTML itself, not a \
             path or a URL",
        ],
    );
}

#[test]
fn an_empty_value_is_absent() {
    check(
        &[
            ("SLIMFAAS_PORTS", ""),
            ("SlimFaas__Wrong", " "),
            ("SLIMFAAS_ORCHESTRATOR", ""),
        ],
        |_| {},
        &[],
    );
}

#[test]
fn the_current_name_takes_precedence() {
    check(
        &[
            ("SLIMFAAS_PORTS", "6000"),
            ("SlimFaas__Ports", "7000"),
            ("slimfaas__ports", "8000"),
        ],
        |config| config.listen.ports = vec![7000],
        &[
            "slimfaas__ports: ignored: SlimFaas__Ports is set to another value and takes \
             precedence",
            "SLIMFAAS_PORTS: ignored: SlimFaas__Ports is set to another value and takes precedence",
        ],
    );

    check(
        &[("SLIMFAAS_PORTS", "7000"), ("SlimFaas__Ports", " 7000")],
        |config| config.listen.ports = vec![7000],
        &[],
    );
}

#[test]
fn reports_every_problem_at_once() {
    check_invalid(
        &[
            ("SLIMFAAS_PORTS", "http"),
            ("NAMESPACE", "My Space"),
            ("SlimFaas__Limits__Connections", "0"),
            ("SlimFaas__Limits__HeaderBytes", "4KiB"),
            ("SlimFaas__DrainTimeoutSeconds", "2h"),
            ("SlimFaas__Listen__Address", "localhost"),
            ("BASE_FUNCTION_URL", "ftp://{pod_ip}"),
            ("SlimFaas__Log__Filter", "a=b=c"),
            ("SlimFaas__Log__Format", "xml"),
            ("SlimFaas__TrafficThreads", "-1"),
            ("SLIMFAAS_ORCHESTRATOR", "Docker"),
        ],
        &[
            "NAMESPACE: found \"My Space\"; allowed: lower-case letters, digits and inner '-', \
             at most 63 of them",
            "SLIMFAAS_ORCHESTRATOR: found \"Docker\"; Docker is not supported: list the \
             containers in MOCK_KUBERNETES_FUNCTIONS, or run functions as processes with \
             `slimfaas local up`",
            "BASE_FUNCTION_URL: found \"ftp://{pod_ip}\"; it must start with http:// or https://",
            "SLIMFAAS_PORTS: found \"http\"; allowed: ports from 0 (any free one) to 65535, \
             separated by commas; \"http\" is not one",
            "SlimFaas__Listen__Address: found \"localhost\"; \
             allowed: an IP address such as :: or 0.0.0.0 or 127.0.0.1",
            "SlimFaas__TrafficThreads: found \"-1\"; allowed: auto, or a whole number from 1 to \
             1024",
            "SlimFaas__DrainTimeoutSeconds: found \"2h\"; allowed: 0 to 3600 seconds",
            "SlimFaas__Limits__Connections: found \"0\"; allowed: 1 to 1000000",
            "SlimFaas__Limits__HeaderBytes: found \"4KiB\"; allowed: 8KiB to 1MiB",
            "SlimFaas__Log__Filter: found \"a=b=c\"; allowed: a level, or part=level, separated \
             by commas",
            "SlimFaas__Log__Format: found \"xml\"; allowed: text or json",
        ],
    );
}

/// Both bounds of every range are accepted and fit the field's type; values just outside are
/// rejected.
#[test]
fn ranges_hold_at_both_ends() {
    for option in all_options() {
        let (range, show): (_, fn(u64) -> String) = match &option.value {
            OptionValue::Integer(range, _) | OptionValue::Bytes(range, _) => {
                (range, |n| n.to_string())
            }
            OptionValue::Seconds(range, _) => (range, values::show_seconds),
            OptionValue::Flag(_) | OptionValue::Text(..) | OptionValue::List(..) => continue,
        };

        let name = option.name();
        for inside in [*range.start(), *range.end()] {
            let loaded = load(vars(&[(name, &show(inside))]));
            assert!(loaded.is_ok(), "{name} {inside}");
        }

        let neighbours = [range.start().checked_sub(1), range.end().checked_add(1)];
        for outside in neighbours.into_iter().flatten() {
            let loaded = load(vars(&[(name, &show(outside))]));
            assert!(loaded.is_err(), "{name} {outside}");
        }
    }
}

const LIST: &str = r#"{"Functions":[{"Name":"a","Url":"http://a:5000"}]}"#;

fn expect_local(config: &mut Config) {
    config.orchestrator = OrchestratorConfig::Local;
    config.drain_delay = Duration::ZERO;
    config.store_directory = None;
    config.cors = CorsOrigins::Listed(vec![]);
}

fn expect_fixed(config: &mut Config) {
    config.orchestrator = OrchestratorConfig::Fixed(LIST.to_owned());
    config.drain_delay = Duration::ZERO;
    config.store_directory = Some(std::env::temp_dir().join("slimfaas-slimfaas-0-5000"));
    config.store_is_temporary = true;
    config.store_is_ephemeral = true;
}

#[test]
fn selects_the_orchestrator() {
    check(&[("SLIMFAAS_ORCHESTRATOR", "kubernetes")], |_| {}, &[]);
    check(
        &[
            ("HOSTNAME", "slimfaas-2"),
            ("SlimFaas__DrainDelaySeconds", "1.5"),
        ],
        |config| {
            config.pod_name = "slimfaas-2".into();
            config.drain_delay = Duration::from_millis(1500);
        },
        &[],
    );

    for name in ["Local", "Process"] {
        check(&[("SlimFaas__Orchestrator", name)], expect_local, &[]);
    }

    check(&[("MOCK_KUBERNETES_FUNCTIONS", LIST)], expect_fixed, &[]);
    check(
        &[("SlimFaas__MockKubernetesFunctions", LIST)],
        expect_fixed,
        &[],
    );
    check(
        &[
            ("MOCK_KUBERNETES_FUNCTIONS", LIST),
            ("SLIMFAAS_ORCHESTRATOR", "Mock"),
        ],
        expect_fixed,
        &[],
    );

    check(
        &[
            ("MOCK_KUBERNETES_FUNCTIONS", LIST),
            ("SLIMFAAS_ORCHESTRATOR", "Kubernetes"),
        ],
        |_| {},
        &[
            "MOCK_KUBERNETES_FUNCTIONS: ignored: another orchestrator is configured; to use the \
             list, set SLIMFAAS_ORCHESTRATOR to Mock",
        ],
    );

    check_invalid(
        &[("SLIMFAAS_ORCHESTRATOR", "Mock")],
        &[
            "SlimFaas__Orchestrator: the orchestrator is Mock, but MOCK_KUBERNETES_FUNCTIONS is \
             not set",
        ],
    );
    check_invalid(
        &[("SLIMFAAS_ORCHESTRATOR", "Swarm")],
        &["SLIMFAAS_ORCHESTRATOR: found \"Swarm\"; allowed: Kubernetes, Local, Process or Mock"],
    );
}

#[test]
fn the_fixed_list_is_checked_with_the_rest() {
    check_invalid(
        &[
            (
                "MOCK_KUBERNETES_FUNCTIONS",
                r#"{"Functions":[{"Name":"a"}]}"#,
            ),
            ("SLIMFAAS_PORTS", "x"),
        ],
        &[
            "SLIMFAAS_PORTS: found \"x\"; \
             allowed: ports from 0 (any free one) to 65535, separated by commas; \"x\" is not one",
            "MOCK_KUBERNETES_FUNCTIONS: the address of \"a\": {pod_ip} has no value here, since \
             a fixed list has no pods: set BASE_FUNCTION_URL to something like \
             http://{function_name}:5000, or give the function a Url",
        ],
    );

    // A bad template is one problem, not one for each function.
    check_invalid(
        &[
            (
                "MOCK_KUBERNETES_FUNCTIONS",
                r#"{"Functions":[{"Name":"a"}]}"#,
            ),
            ("BASE_FUNCTION_URL", "x"),
        ],
        &["BASE_FUNCTION_URL: found \"x\"; it must start with http:// or https://"],
    );
}

#[test]
fn warns_about_unknown_names() {
    check(
        &[
            ("SLIMFAAS_PORT", "6000"),
            ("SlimFaas__Limits__Connection", "1"),
            ("slimfaas_ports", "1"),
            ("Workers__Nonsense", "1"),
            ("PATH", "/bin"),
            ("HOSTNAME", "slimfaas-0"),
        ],
        |_| {},
        &[
            "SLIMFAAS_PORT: unknown option, ignored; did you mean SLIMFAAS_PORTS?",
            "SlimFaas__Limits__Connection: unknown option, ignored; \
             did you mean SlimFaas__Limits__Connections?",
            "Workers__Nonsense: unknown option, ignored",
            "slimfaas_ports: unknown option, ignored; did you mean SLIMFAAS_PORTS?",
        ],
    );
}

#[test]
fn variables_of_kubernetes_services_are_not_unknown() {
    for (name, text) in [
        ("SLIMFAAS_SERVICE_HOST", "10.96.0.7"),
        ("SLIMFAAS_SERVICE_PORT", "5000"),
        ("SLIMFAAS_SERVICE_PORT_HTTP", "5000"),
        ("SLIMFAAS_PORT", "tcp://10.96.0.7:5000"),
        ("SLIMFAAS_PORT_5000_TCP", "tcp://10.96.0.7:5000"),
        ("SLIMFAAS_PORT_5000_TCP_PROTO", "tcp"),
        ("SLIMFAAS_PORT_5000_TCP_PORT", "5000"),
        ("SLIMFAAS_PORT_5000_TCP_ADDR", "10.96.0.7"),
        ("SLIMFAAS_PEER_PORT_3262_UDP", "udp://10.96.0.7:3262"),
        ("SLIMFAAS_PEER_SERVICE_HOST", "10.96.0.7"),
    ] {
        check(&[(name, text)], |_| {}, &[]);
    }

    for name in [
        "SLIMFAAS_PORT_5000",
        "SLIMFAAS_PORT_X_TCP",
        "SLIMFAAS_PORT_5000_TCP_ADDR_X",
    ] {
        assert_eq!(
            load(vars(&[(name, "1")])).expect("valid").warnings.len(),
            1,
            "{name}"
        );
    }
}

#[test]
fn warns_about_options_without_effect() {
    check(
        &[
            ("SLIMDATA_CONFIGURATION", "{}"),
            ("SLIM_WORKER_DELAY_MILLISECONDS", "50"),
            ("slimdata__batchmode", "1"),
            ("SlimFaas__WebSocketPort", "5003"),
        ],
        |_| {},
        &[
            "SLIMDATA_CONFIGURATION: this option has no effect: the store has no such setting",
            "SLIM_WORKER_DELAY_MILLISECONDS: this option has no effect: changes are watched \
             instead of polled",
            "SlimFaas__WebSocketPort: this option has no effect: there are no WebSocket functions",
            "slimdata__batchmode: this option has no effect: the store has no such setting",
        ],
    );
}

#[test]
fn option_names_are_unique() {
    let mut seen = BTreeSet::new();
    for name in all_options()
        .flat_map(|option| option.names.iter().copied())
        .chain(otel::names())
        .chain(UNUSED.iter().flat_map(UnusedOptions::names))
    {
        assert!(seen.insert(name.to_ascii_lowercase()), "{name}");
    }
}

#[test]
fn reports_invalid_utf8_only_for_known_options() {
    let not_utf8 = OsString::from_vec(vec![b'a', 0xff]);

    let (texts, problems) = decode([
        ("SLIMFAAS_PORTS".into(), not_utf8.clone()),
        ("OTHER".into(), not_utf8.clone()),
        (not_utf8, "x".into()),
        ("NAMESPACE".into(), "demo".into()),
    ]);

    assert_eq!(
        texts.into_iter().collect::<Vec<_>>(),
        vars(&[("NAMESPACE", "demo")])
    );
    assert_eq!(
        messages(&problems),
        ["SLIMFAAS_PORTS: the value is not UTF-8 text"]
    );
}

#[test]
fn a_pod_uses_its_own_namespace_by_default() {
    for (given, expected) in [
        (&[][..], "pod"),
        (&[("NAMESPACE", "")], "pod"),
        (&[("NAMESPACE", "set")], "set"),
        (&[("slimfaas__namespace", "set")], "set"),
    ] {
        let mut vars = vars(given).into_iter().collect();
        add_pod_namespace(&mut vars, Some("pod\n".to_owned()));
        assert_eq!(
            load(vars).expect("valid").config.namespace,
            expected,
            "{given:?}"
        );
    }

    let mut none = BTreeMap::new();
    add_pod_namespace(&mut none, None);
    assert_eq!(none, BTreeMap::new());
}

#[test]
fn an_invalid_environment_reads_as_a_list() {
    let invalid = load(vars(&[
        ("SLIMFAAS_PORTS", "x,"),
        ("SlimFaas__Log__Format", "xml"),
    ]))
    .expect_err("invalid");

    assert_eq!(
        invalid.to_string(),
        "the environment has invalid options\n  \
         SLIMFAAS_PORTS: found \"x,\"; \
         allowed: ports from 0 (any free one) to 65535, separated by commas; \"x\" is not one\n  \
         SlimFaas__Log__Format: found \"xml\"; allowed: text or json"
    );
}

#[test]
fn the_document_is_up_to_date() {
    crate::check_document("docs/reference/configuration.md", &reference());
}

#[test]
fn a_cluster_wide_gateway_rejects_service_urls() {
    let label = ("SlimFaas__NamespaceLabel", "served=yes");
    for option in ["SlimFaas__BaseFunctionUrl", "SlimFaas__BaseFunctionPodUrl"] {
        let by_name = (option, "http://{pod_name}.{function_name}.{namespace}:80");
        assert!(load(vars(&[by_name])).is_ok());
        assert!(load(vars(&[label, by_name])).is_err());
        assert!(load(vars(&[label, (option, "https://{pod_ip}:443")])).is_ok());
    }
}

#[test]
fn rejects_a_policy_with_an_invalid_default() {
    for (key, value, is_valid) in [
        ("SlimFaas/NoWake", "Path:/health", true),
        ("SlimFaas/SafeToStop", "true", true),
        ("SlimFaas/NoWake", "/health", false),
        ("SlimFaas/DefaultVisibility", "Public", false),
        ("SlimFaas/Group", "shop", false),
    ] {
        let policy = serde_json::json!({
            "matchLabels": {}, "except": [], "joins": {"key": "served", "value": "yes"},
            "annotations": {key: value, "SlimFaas/DryRun": "true"},
        });

        let loaded = load(vars(&[("SlimFaas__NamespacePolicy", &policy.to_string())]));

        assert_eq!(loaded.is_ok(), is_valid, "{key}: {value}");
    }
}
