//! Resolves the plan for each pair of features from real manifests, checks that `slimfaas check`
//! and the status agree with it, and generates `docs/reference/compatibility.md`.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use serde_json::{Value, json};
use slimfaas_config::url_template::UrlTemplates;
use slimfaas_kubernetes::offline::{OfflineIndex, PlanEnvironment};
use slimfaas_model::access::visibility::{DirectAccess, Visibility};
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::plan::{
    AgentSupport, Conflict, FreezeConflict, Ineligible, ReleaseConflict, RoutePath, ScaleToZero,
};
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;

use self::Feature::{
    Autoscaler, Demand, Events, Freezing, GatewayOnly, Group, Private, PrivatePaths,
    ProxiedService, Release, ScheduledCalls, StatefulSet, SyncLimit, Tcp, Triggers, WakeOnService,
};
use super::{Examination, NamespaceGroups, Origin};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Feature {
    WakeOnService,
    Group,
    ProxiedService,
    Demand,
    Triggers,
    Autoscaler,
    Freezing,
    Release,
    SyncLimit,
    Private,
    PrivatePaths,
    GatewayOnly,
    StatefulSet,
    Tcp,
    Events,
    ScheduledCalls,
}

const FEATURES: &[Feature] = &[
    WakeOnService,
    Group,
    ProxiedService,
    Demand,
    Triggers,
    Autoscaler,
    Freezing,
    Release,
    SyncLimit,
    Private,
    PrivatePaths,
    GatewayOnly,
    StatefulSet,
    Tcp,
    Events,
    ScheduledCalls,
];

/// Two features that do not work together.
struct ConflictingPair {
    /// The feature that does not work.
    loser: Feature,
    /// The feature that still does.
    winner: Feature,
    name: &'static str,
    conflict: Conflict,
}

/// Returns the expected conflicts. All other pairs must work.
fn conflicting_pairs() -> Vec<ConflictingPair> {
    vec![
        ConflictingPair {
            loser: Demand,
            winner: WakeOnService,
            name: "bypassed demand",
            conflict: Conflict::DemandBypassed,
        },
        ConflictingPair {
            loser: WakeOnService,
            winner: SyncLimit,
            name: "bypassed limit",
            conflict: ineligible(Ineligible::LimitsSynchronousCalls),
        },
        ConflictingPair {
            loser: WakeOnService,
            winner: PrivatePaths,
            name: "bypassed paths",
            conflict: ineligible(Ineligible::PrivatePaths),
        },
        ConflictingPair {
            loser: WakeOnService,
            winner: GatewayOnly,
            name: "no direct access",
            conflict: ineligible(Ineligible::AdmitsOnlyGateway),
        },
        ConflictingPair {
            loser: Release,
            winner: Autoscaler,
            name: "wrong utilization",
            conflict: Conflict::RequestsKept(ReleaseConflict::Autoscaler),
        },
        ConflictingPair {
            loser: Release,
            winner: StatefulSet,
            name: "no surge",
            conflict: Conflict::RequestsKept(ReleaseConflict::NoSurge),
        },
        ConflictingPair {
            loser: Events,
            winner: Tcp,
            name: "events without HTTP",
            conflict: Conflict::EventsNeedHttp,
        },
        ConflictingPair {
            loser: ScheduledCalls,
            winner: Tcp,
            name: "calls without HTTP",
            conflict: Conflict::ScheduledCallsNeedHttp,
        },
        ConflictingPair {
            loser: PrivatePaths,
            winner: Tcp,
            name: "paths without HTTP",
            conflict: Conflict::PathRulesNeedHttp,
        },
    ]
}

fn ineligible(reason: Ineligible) -> Conflict {
    Conflict::NoEligibleService {
        service: "orders".to_owned(),
        reason,
    }
}

impl ConflictingPair {
    fn is_of(&self, a: Feature, b: Feature) -> bool {
        // A group implies `WakeOnService`, and shares its conflicts.
        let [a, b] = [a, b].map(Feature::base);
        [[a, b], [b, a]].contains(&[self.loser, self.winner])
    }
}

impl Feature {
    fn base(self) -> Self {
        if self == Group { WakeOnService } else { self }
    }

    fn title(self) -> &'static str {
        match self {
            WakeOnService => "[`WakeOnService`](../guides/services.md)",
            Group => "[`Group`](../guides/groups.md)",
            ProxiedService => {
                "[selectorless Service](../guides/services.md#services-without-a-selector)"
            }
            Demand => "[scaling by demand](../guides/scaling.md)",
            Triggers => "[triggers](../guides/scaling.md)",
            Autoscaler => "[HPA](../guides/scaling.md#hpa-and-keda)",
            Freezing => "[`FreezeSeconds`](../guides/freezing.md)",
            Release => "[`ReleaseRequests`](../guides/freezing.md#releasing-requests)",
            SyncLimit => "[`LimitSynchronousCalls`](annotations.md)",
            Private => "[private function](../guides/identity.md)",
            PrivatePaths => "[some private paths](../guides/identity.md)",
            GatewayOnly => "[`DirectAccess: Guarded`](../guides/identity.md)",
            StatefulSet => "StatefulSet",
            Tcp => "[`AppProtocol: tcp`](../guides/services.md#databases-and-tls)",
            Events => "[`SubscribeEvents`](../guides/events.md)",
            ScheduledCalls => "[`ScheduledCalls`](../guides/durable-calls.md)",
        }
    }

    /// Returns the annotations that enable the feature, except for `SlimFaas/Scale`.
    fn annotations(self) -> Value {
        match self {
            WakeOnService => json!({"SlimFaas/WakeOnService": "true"}),
            Group => json!({"SlimFaas/Group": "shop"}),
            Freezing => json!({"SlimFaas/FreezeSeconds": "60"}),
            Release => json!({"SlimFaas/FreezeSeconds": "60", "SlimFaas/ReleaseRequests": "true"}),
            SyncLimit => json!({
                "SlimFaas/NumberParallelRequest": "2", "SlimFaas/LimitSynchronousCalls": "true",
            }),
            Private => json!({"SlimFaas/DefaultVisibility": "Private"}),
            PrivatePaths => json!({"SlimFaas/PathsStartWithVisibility": "Private:/admin"}),
            GatewayOnly => json!({"SlimFaas/DirectAccess": "Guarded"}),
            Tcp => json!({"SlimFaas/AppProtocol": "tcp"}),
            Events => json!({"SlimFaas/SubscribeEvents": "Public:paid,Stored:shipped"}),
            ScheduledCalls => json!({"SlimFaas/ScheduledCalls": r#"[{"Schedule": "0 2 * * *"}]"#}),
            ProxiedService | Demand | Triggers | Autoscaler | StatefulSet => json!({}),
        }
    }

    fn is_in_effect(self, function: &Function) -> bool {
        let Function { plan, spec, .. } = function;
        let mut routes = plan.traffic.routes.iter();

        match self {
            WakeOnService => plan.sleep.scale_to_zero == ScaleToZero::AfterSwitch,
            Group => spec.group.is_some() && WakeOnService.is_in_effect(function),
            ProxiedService => {
                routes.any(|route| route.path == RoutePath::Proxied && route.eligibility.is_ok())
            }
            Demand => plan.load.demand_max.is_some() && !plan.traffic.is_switched(),
            Triggers => plan.load.has_triggers,
            Autoscaler => function.autoscaler.is_some(),
            Freezing => plan.sleep.freezes,
            Release => plan.sleep.release_percent > 0,
            SyncLimit => spec.concurrency.includes_synchronous,
            Private => spec.default_visibility == Visibility::Private,
            PrivatePaths => !spec.path_rules.is_empty() && !spec.is_tcp,
            GatewayOnly => spec.direct_access == DirectAccess::Guarded,
            StatefulSet => function.kind == WorkloadKind::StatefulSet,
            Tcp => spec.is_tcp,
            Events => !spec.subscribe_events.is_empty() && !spec.is_tcp,
            ScheduledCalls => !spec.durable.schedules.is_empty() && !spec.is_tcp,
        }
    }
}

/// The objects of the function `shop/orders`.
struct Manifests {
    workload: Value,
    services: Vec<Value>,
    autoscaler: Option<Value>,
    budget: Option<Value>,
}

fn object(api_version: &str, kind: &str, name: &str, spec: &Value) -> Value {
    let metadata = json!({"namespace": "shop", "name": name, "uid": format!("{kind}/{name}")});
    json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec})
}

fn pod_template(features: &[Feature]) -> Value {
    let mut annotations = json!({"SlimFaas/Function": "true"});
    for feature in features {
        json_patch::merge(&mut annotations, &feature.annotations());
    }

    if features.contains(&Triggers) {
        let triggers = json!([{"Query": "sum(rps)", "Threshold": 1}]);
        let scale = json!({"Triggers": triggers, "Demand": features.contains(&Demand)});
        annotations["SlimFaas/Scale"] = scale.to_string().into();
    } else if features.contains(&Demand) {
        annotations["SlimFaas/Scale"] = r#"{"ReplicaMax": 2}"#.into();
    }

    let mount = json!({"name": "data", "mountPath": "/data"});
    json!({
        "metadata": {"labels": {"app": "orders"}, "annotations": annotations},
        "spec": {
            "containers": [
                {"name": "main", "ports": [{"containerPort": 80}], "volumeMounts": [mount]},
            ],
            "volumes": [{"name": "data", "nfs": {"server": "files", "path": "/orders"}}],
        },
    })
}

impl Manifests {
    fn with(features: &[Feature]) -> Self {
        let kind = if features.contains(&StatefulSet) {
            "StatefulSet"
        } else {
            "Deployment"
        };
        let workload = json!({"selector": {}, "template": pod_template(features)});
        let service = json!({"selector": {"app": "orders"}, "ports": [{"port": 80}]});
        let mut manifests = Self {
            workload: object("apps/v1", kind, "orders", &workload),
            services: vec![object("v1", "Service", "orders", &service)],
            autoscaler: None,
            budget: None,
        };

        if features.contains(&ProxiedService) {
            let mut proxied = object("v1", "Service", "proxy", &json!({"ports": [{"port": 80}]}));
            proxied["metadata"]["annotations"] = json!({"SlimFaas/Service": "orders"});
            manifests.services.push(proxied);
        }
        if features.contains(&Autoscaler) {
            let spec = json!({"scaleTargetRef": {"kind": kind, "name": "orders"}});
            let autoscaler = object("autoscaling/v2", "HorizontalPodAutoscaler", "hpa", &spec);
            manifests.autoscaler = Some(autoscaler);
        }
        manifests
    }

    fn index(&self, agents: AgentSupport) -> OfflineIndex {
        let templates = UrlTemplates::parse("http://{pod_ip}:{pod_port}", None).unwrap();
        let environment = PlanEnvironment {
            agents,
            release_percent: 80,
            ..PlanEnvironment::default()
        };
        let mut index = OfflineIndex::new(templates, environment);

        index.add(&self.workload);
        for object in self
            .services
            .iter()
            .chain(&self.autoscaler)
            .chain(&self.budget)
        {
            index.add(object);
        }
        index
    }

    /// Returns the function as a gateway has it in its registry.
    fn function(&self, agents: AgentSupport) -> Arc<Function> {
        let id = FunctionId::new("shop", "orders");
        let index = self.index(agents);
        let registry = Registry::new("shop");

        index.publish(&registry);
        registry.view().function(&id).cloned().unwrap()
    }

    /// Returns the messages of `slimfaas check`.
    fn findings(self) -> Vec<String> {
        let mut objects = vec![self.workload];
        objects.extend(self.services.into_iter().chain(self.autoscaler));
        objects.extend(self.budget);

        let report = Examination::new(
            objects,
            Origin::Manifests,
            "shop",
            NamespaceGroups::Declared,
        )
        .finish(&[]);
        report
            .findings
            .into_iter()
            .map(|finding| finding.message)
            .collect()
    }

    /// Expects the same conflict, or none, from the gateway's plan and from `slimfaas check`.
    #[track_caller]
    fn check(self, expected: Option<Conflict>) {
        let function = self.function(AgentSupport::Available);
        assert_eq!(function.plan.conflicts, expected.as_slice());

        // The owner of a member may have set no annotation that the finding could name.
        let message = expected.map(|conflict| match conflict.prevented_stop() {
            Some(_) if function.spec.group.is_some() => conflict.to_problem().message,
            _ => conflict.to_problem().to_string(),
        });
        let mut findings = self.findings();
        // All manifests have a Service, whatever their features.
        findings.retain(|finding| !finding.contains("refuses connections while"));
        assert_eq!(findings, message.as_slice());
    }
}

fn check_pair(a: Feature, b: Feature) {
    let expected = conflicting_pairs()
        .into_iter()
        .find(|pair| pair.is_of(a, b));
    let manifests = Manifests::with(&[a, b]);
    let function = manifests.function(AgentSupport::Available);

    for feature in [a, b] {
        let works = expected
            .as_ref()
            .is_none_or(|pair| pair.loser != feature.base());
        assert_eq!(feature.is_in_effect(&function), works, "{a:?} with {b:?}");
    }

    let conflict = expected.map(|pair| pair.conflict);
    let problem = conflict
        .as_ref()
        .map(|conflict| conflict.to_problem_for(&function.spec));
    assert_eq!(&*function.problems, problem.as_slice(), "{a:?} with {b:?}");
    manifests.check(conflict);
}

#[test]
fn each_pair_of_features_works_or_is_a_named_conflict() {
    for (position, a) in FEATURES.iter().enumerate() {
        for b in &FEATURES[position..] {
            check_pair(*a, *b);
        }
    }
}

#[test]
fn each_remedy_for_bypassed_demand_ends_the_conflict() {
    Manifests::with(&[Demand, WakeOnService]).check(Some(Conflict::DemandBypassed));

    Manifests::with(&[Demand, WakeOnService, Triggers]).check(None);
    Manifests::with(&[Demand, WakeOnService, Autoscaler]).check(None);
    Manifests::with(&[Demand, Group, Triggers]).check(None);
    Manifests::with(&[Demand, Group, Autoscaler]).check(None);
    Manifests::with(&[Demand, ProxiedService]).check(None);
}

#[test]
fn a_service_that_cannot_wake_its_function_is_a_conflict() {
    for (spec, reason) in [
        (
            json!({"internalTrafficPolicy": "Local"}),
            Ineligible::NodeLocal,
        ),
        (
            json!({"type": "NodePort", "externalTrafficPolicy": "Local"}),
            Ineligible::ExternallyNodeLocal,
        ),
        (
            json!({"clusterIPs": ["10.96.0.1", "fd00::1"]}),
            Ineligible::OtherIpFamily,
        ),
        (
            json!({"ports": [{"port": 80, "protocol": "UDP"}]}),
            Ineligible::OtherProtocol,
        ),
        (
            json!({"ports": [{"port": 80}, {"port": 80, "protocol": "UDP"}]}),
            Ineligible::OtherProtocol,
        ),
    ] {
        let mut manifests = Manifests::with(&[WakeOnService]);
        json_patch::merge(&mut manifests.services[0]["spec"], &spec);
        manifests.check(Some(ineligible(reason)));
    }

    let mut manifests = Manifests::with(&[WakeOnService]);
    manifests.services.clear();
    manifests.check(Some(Conflict::NoService));
}

#[test]
fn a_pod_on_the_host_network_is_never_frozen() {
    let mut manifests = Manifests::with(&[Freezing]);
    manifests.workload["spec"]["template"]["spec"]["hostNetwork"] = json!(true);

    manifests.check(Some(Conflict::NeverFrozen(FreezeConflict::HostNetwork)));
}

#[test]
fn a_pod_on_the_host_network_needs_consent_to_sleep_behind_its_service() {
    use ScaleToZero::{AfterSwitch, AtOnce, WhenForced};

    let consent = json!({"SlimFaas/SafeToStop": "true"});
    let minimum = json!({"SlimFaas/ReplicasMin": "1"});

    for (features, annotations, expected) in [
        (&[WakeOnService][..], json!({}), WhenForced),
        (&[Group], json!({}), WhenForced),
        (&[Group], consent, AfterSwitch),
        (&[Group], minimum, AfterSwitch),
        (&[ProxiedService], json!({}), AtOnce),
        (&[], json!({}), AtOnce),
    ] {
        let mut manifests = Manifests::with(features);
        let template = &mut manifests.workload["spec"]["template"];
        template["spec"]["hostNetwork"] = json!(true);
        json_patch::merge(&mut template["metadata"]["annotations"], &annotations);

        let plan = &manifests.function(AgentSupport::Available).plan;

        let stays_up = expected == WhenForced;
        let conflict = stays_up.then_some(Conflict::HostNetwork);
        let case = format!("{features:?} {annotations}");
        assert_eq!(plan.sleep.scale_to_zero, expected, "{case}");
        assert_eq!(plan.conflicts, conflict.as_slice(), "{case}");
        assert_eq!(
            plan.sleep.keeps_group_up,
            stays_up && features.contains(&Group),
            "{case}"
        );
    }
}

#[test]
fn the_host_network_hides_no_harm_of_a_stop() {
    let mut manifests = Manifests::with(&[Group, StatefulSet]);
    manifests.workload["spec"]["replicas"] = json!(3);
    manifests.workload["spec"]["template"]["spec"]["hostNetwork"] = json!(true);

    let plan = &manifests.function(AgentSupport::Available).plan;

    assert_eq!(plan.sleep.scale_to_zero, ScaleToZero::Harmful);
    assert_eq!(
        plan.conflicts,
        [Conflict::MayBeCluster, Conflict::HostNetwork]
    );
}

#[test]
fn a_probe_that_calls_its_own_pod_is_named() {
    let wget = json!({"exec": {"command": ["wget", "http://127.0.0.1:80/health"]}});
    let rare = json!({"exec": wget["exec"], "periodSeconds": 300});
    let named = Conflict::ProbeCallsPod("livenessProbe of container main".to_owned());

    for (features, probe, expected) in [
        (&[Freezing][..], &wget, Some(named)),
        (&[Freezing], &rare, None),
        (&[Freezing], &json!({"exec": {"command": ["true"]}}), None),
        (&[Freezing, Group], &wget, None),
        (&[], &wget, None),
    ] {
        let mut manifests = Manifests::with(features);
        let container = &mut manifests.workload["spec"]["template"]["spec"]["containers"][0];
        container["livenessProbe"] = probe.clone();

        manifests.check(expected);
    }
}

#[test]
fn pods_are_not_frozen_if_their_disruption_budget_would_block_a_drain() {
    let other_pods = json!({"matchLabels": {"app": "other"}});

    for (features, patch, freezes) in [
        // One of the two replicas would be kept.
        (&[Freezing][..], json!({"minAvailable": 1}), false),
        (&[Freezing], json!({"minAvailable": "50%"}), false),
        (&[Freezing], json!({"maxUnavailable": 0}), false),
        (&[Freezing], json!({"maxUnavailable": "10%"}), true),
        (
            &[Freezing],
            json!({"minAvailable": 1, "selector": other_pods}),
            true,
        ),
        // Both would be kept.
        (&[Freezing, WakeOnService], json!({"minAvailable": 1}), true),
        (
            &[Freezing, WakeOnService],
            json!({"minAvailable": "51%"}),
            false,
        ),
    ] {
        let mut spec = json!({"selector": {"matchLabels": {"app": "orders"}}});
        json_patch::merge(&mut spec, &patch);
        let mut manifests = Manifests::with(features);
        manifests.workload["spec"]["replicas"] = json!(2);
        manifests.budget = Some(object("policy/v1", "PodDisruptionBudget", "pdb", &spec));

        let function = manifests.function(AgentSupport::Available);
        assert_eq!(function.plan.sleep.freezes, freezes, "{spec}");
        manifests.check((!freezes).then(|| Conflict::BudgetBlocksDrain("pdb".to_owned())));
    }
}

#[test]
fn freezing_and_waking_need_agents() {
    let manifests = Manifests::with(&[Freezing, WakeOnService]);

    let without_agents = manifests.function(AgentSupport::NotInstalled);
    let without_freezer = manifests.function(AgentSupport::WithoutFreezer);

    let both = [Conflict::FreezingNeedsAgents, Conflict::WakingNeedsAgents];
    assert_eq!(without_agents.plan.conflicts, both);
    assert_eq!(without_freezer.plan.conflicts, [Conflict::FreezingDisabled]);
}

/// Every gateway starts without reports, and must not restore the requests of all frozen pods.
#[test]
fn missing_reports_delay_only_the_stop() {
    let manifests = Manifests::with(&[Release, WakeOnService]);

    let function = manifests.function(AgentSupport::NotReporting);

    assert!(!WakeOnService.is_in_effect(&function));
    assert!(Release.is_in_effect(&function));
    assert_eq!(function.plan.conflicts, []);
}

const INTRODUCTION: &str = "\
# Feature compatibility

<!-- Generated by the tests of slimfaas-cli with UPDATE_DOCS=1. Do not edit. -->

Most features of a function can be combined. Where two conflict, the function keeps serving, and one
of them does not take effect. The status, the dashboard and [`slimfaas why`](../operations/why.md) then name the
conflict with its remedy, and [`slimfaas check`](cli.md) finds it before you deploy.

The table assumes that the [node agents](../guides/identity.md) run, and that the charts enable each feature.
Beside an HPA, demand and triggers do not set the replicas of a running function:
[the HPA does](../guides/scaling.md#hpa-and-keda). The guides list what each feature needs of a pod or a
Service. A conflict is no longer reported once its remedy is in place: with triggers or an HPA,
`WakeOnService` still hides calls from scaling by demand, but the function scales.
`Group` implies `WakeOnService`, and has the same conflicts.

## Pairs of features

✓ means that the pair works. A number refers to a [conflict](#conflicts).

";

fn pairs_table() -> String {
    let features: Vec<_> = ('A'..).zip(FEATURES.iter().copied()).collect();
    let letters: String = features
        .iter()
        .map(|(letter, _)| format!(" {letter} |"))
        .collect();
    let mut table = format!(
        "| feature |{letters}\n|---|{}\n",
        "---|".repeat(features.len())
    );

    for (letter, row) in &features {
        let cells: Vec<_> = FEATURES.iter().map(|column| cell(*row, *column)).collect();
        table += &format!("| {letter}: {} | {} |\n", row.title(), cells.join(" | "));
    }
    table
}

fn cell(row: Feature, column: Feature) -> String {
    let position = conflicting_pairs()
        .iter()
        .position(|pair| pair.is_of(row, column));
    match position {
        Some(position) => format!("**{}**", position + 1),
        None if row == column => String::new(),
        None => "✓".to_owned(),
    }
}

fn conflicts_table() -> String {
    let mut table = "| conflict | does not work | because of | message and remedy |\n".to_owned();
    table += "|---|---|---|---|\n";

    for (number, pair) in (1..).zip(conflicting_pairs()) {
        table += &format!(
            "| {number}: {} | {} | {} | {} |\n",
            pair.name,
            pair.loser.title(),
            pair.winner.title(),
            pair.conflict
        );
    }
    table
}

#[test]
fn the_compatibility_page_is_up_to_date() {
    let path =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/compatibility.md");
    let pairs = pairs_table();
    let conflicts = conflicts_table();
    let page = format!("{INTRODUCTION}{pairs}\n## Conflicts\n\n{conflicts}");

    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, &page).unwrap();
    }

    assert!(
        fs::read_to_string(&path).unwrap_or_default() == page,
        "docs/reference/compatibility.md is out of date: run the tests once with UPDATE_DOCS=1"
    );
}
