//! Previews what a group puts to sleep, what wakes it, and what stays up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Serialize;
use serde_json::Value;
use slimfaas_config::annotations;
use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_kube_objects::pod_spec::data;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::plan::{PodDrain, PreventedStop};
use slimfaas_model::scaling::group::{DEFAULT_GRACE_PERIOD, SleepAbility};
use slimfaas_model::time::cron_job::CronJobTiming;
use slimfaas_registry::decision::Reason;
use slimfaas_registry::view::Function;
use slimfaas_scaler::explain::because;
use slimfaas_scaler::preview::{
    MemberFate, OUTBOUND_WORK_ADVICE, may_have_outbound_work, preview_stop,
};

use super::finding::{Finding, Severity};
use super::inventory::Inventory;
use super::manifest::{
    is_scalable, is_workload_of, items, kind, name, namespace, pod_labels, pod_template,
    slimfaas_annotations, template, text, title, typed,
};
use super::permissions::binds;

/// Suffixes of the API groups whose resources run no pods of an application.
const API_GROUPS_WITHOUT_PODS: &[&str] = &[
    ".k8s.io",
    "bitnami.com",
    "cert-manager.io",
    "cilium.io",
    "external-secrets.io",
    "istio.io",
    "keda.sh",
    "route.openshift.io",
    "security.openshift.io",
    "traefik.io",
];

/// Further custom kinds that run no pods.
const KINDS_WITHOUT_PODS: &[&str] = &[
    "AnalysisTemplate",
    "PodMonitor",
    "PrometheusRule",
    "ServiceMonitor",
];

/// The effect of one group.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct GroupPreview {
    /// The group, as `namespace/name`.
    pub(crate) group: String,
    /// The ways in which the group can stop and start. The findings say what limits them.
    pub(crate) ability: SleepAbility,
    /// The members that sleep, in the order of their stop.
    pub(crate) sleeps: Vec<SleepingMember>,
    /// The ports that wake the group, by the name of their Service.
    pub(crate) woken_by: BTreeMap<String, BTreeSet<u16>>,
    /// The effect of sleep on each active CronJob, by its name.
    pub(crate) cron_jobs: BTreeMap<String, CronJobFate>,
    /// The objects whose pods keep running.
    pub(crate) stays_up: Vec<SleepObstacle>,
}

/// The effect of a group's sleep on a CronJob.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) enum CronJobFate {
    OnTime,
    Skipped,
    /// An operator owns the CronJob, so it is never suspended.
    Operated,
}

impl CronJobFate {
    fn of(cron_job: &Value) -> Self {
        let spec = &cron_job["spec"];
        let timing = CronJobTiming::new(text(&spec["schedule"]), spec["timeZone"].as_str(), 0);
        if has_controller(cron_job) {
            Self::Operated
        } else if timing.is_daily {
            Self::OnTime
        } else {
            Self::Skipped
        }
    }
}

/// A workload that sleeps with its group.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SleepingMember {
    /// The workload, as `Kind namespace/name`.
    pub(crate) object: String,
    /// Its place in the order of the stop, from 1. The members of one step stop together.
    pub(crate) step: usize,
    /// The replicas with which it wakes.
    pub(crate) replicas: u32,
    /// The time that its pods are sure to get after SIGTERM.
    pub(crate) grace_seconds: u64,
    /// The time that they get instead if they have connected to another member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) extended_grace_seconds: Option<u64>,
    /// The volume claims whose data is kept, as `NAME at PATH`. All else is reset.
    pub(crate) keeps: Vec<String>,
}

/// An object whose pods keep running while its group sleeps.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SleepObstacle {
    /// The object, as `Kind namespace/name`.
    pub(crate) object: String,
    /// The reason, followed by its remedy.
    pub(crate) reason: String,
}

/// The reason why an object with pods is no member of its namespace's group.
#[derive(Debug, PartialEq, thiserror::Error)]
enum Exclusion {
    #[error("it opts out with SlimFaas/Function; its connections wake the group")]
    OptsOut,
    #[error("it is an ingress controller or a part of SlimFaas, which must run to wake the others")]
    Infrastructure,
    #[error(
        "a DaemonSet cannot be scaled, and its connections keep the group awake; disable it if \
         this environment does not need it"
    )]
    DaemonSet,
    #[error("nothing would bring back a pod without a controller; run it in a Deployment")]
    BarePod,
    #[error("its manifest is invalid, or another workload has the same name; correct or rename it")]
    NotRegistered,
    #[error("the gateway cannot scale this kind; use a Deployment or a StatefulSet")]
    UnknownKind,
    #[error(
        "any pods that its operator runs stay up, unless the gateway has a row for this kind; see \
         docs/guides/operators.md"
    )]
    CustomResource,
    #[error("the gateway cannot scale the {0} that runs it; see docs/guides/operators.md")]
    OperatedPod(String),
}

/// Describes all groups, given the functions that the gateways would register. Adds warnings about
/// them to `findings`.
pub(super) fn preview(
    inventory: &Inventory,
    functions: &[Arc<Function>],
    findings: &mut Vec<Finding>,
) -> Vec<GroupPreview> {
    let mut previews = BTreeMap::new();
    let mut members: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for object in &inventory.objects {
        let Some(group) = inventory.declared_group(object) else {
            continue;
        };
        let preview = previews
            .entry(format!("{}/{group}", namespace(object)))
            .or_insert_with_key(|group| GroupPreview {
                group: group.clone(),
                ..GroupPreview::default()
            });

        if let Some(member) = functions
            .iter()
            .find(|function| is_member(function, object))
        {
            members
                .entry(preview.group.clone())
                .or_default()
                .push((object, member));
            examine_api_use(inventory, object, findings);
        } else if let Some(exclusion) = exclusion(inventory, object) {
            if !matches!(exclusion, Exclusion::OptsOut | Exclusion::Infrastructure) {
                findings.push(Finding::warning(object, &exclusion));
            }
            preview.add_obstacle(object, exclusion.to_string());
        } else if is_active_cron_job(object) {
            let fate = CronJobFate::of(object);
            preview.cron_jobs.insert(name(object).to_owned(), fate);
        }
    }

    for (group, preview) in &mut previews {
        preview.add_members(&members.remove(group).unwrap_or_default(), findings);
        preview
            .sleeps
            .sort_by_key(|member| (member.step, member.object.clone()));
        preview
            .stays_up
            .sort_by_key(|obstacle| obstacle.object.clone());
    }
    previews.retain(|_, preview| !preview.sleeps.is_empty() || !preview.stays_up.is_empty());
    previews.into_values().collect()
}

impl GroupPreview {
    /// Adds the members, each with its manifest, as the gateway's scaler would treat them.
    fn add_members(&mut self, members: &[(&Value, &Arc<Function>)], findings: &mut Vec<Finding>) {
        let functions: Vec<_> = members
            .iter()
            .map(|(_, member)| Arc::clone(member))
            .collect();
        let stop = preview_stop(&functions);
        self.ability = stop.ability;
        if stop.stays_awake {
            self.cron_jobs.clear();
        }

        for ((object, member), fate) in members.iter().zip(stop.fates) {
            self.add_waking_ports(member);
            match fate {
                MemberFate::Stops { step } => {
                    self.sleeps.push(SleepingMember::new(object, member, step));
                    if may_have_outbound_work(member) {
                        let message = format!("has no Service: {OUTBOUND_WORK_ADVICE}");
                        findings.push(Finding::new(Severity::Note, object, message));
                    }
                }
                MemberFate::StaysUp(reason) => {
                    self.add_obstacle(object, describe_obstacle(member, &reason));
                }
            }
        }
    }

    fn add_waking_ports(&mut self, member: &Function) {
        for route in &member.plan.traffic.routes {
            for port in route.eligibility.iter().flatten() {
                let ports = self.woken_by.entry(route.service.clone()).or_default();
                ports.insert(port.number);
            }
        }
    }

    fn add_obstacle(&mut self, object: &Value, reason: String) {
        let object = title(object);
        self.stays_up.push(SleepObstacle { object, reason });
    }
}

impl SleepingMember {
    fn new(object: &Value, member: &Function, step: usize) -> Self {
        let own_period = pod_template(object)["spec"]["terminationGracePeriodSeconds"]
            .as_u64()
            .unwrap_or(DEFAULT_GRACE_PERIOD.as_secs());
        let (grace_seconds, extended_grace_seconds) = match member.plan.sleep.drain {
            PodDrain::None => (own_period, None),
            PodDrain::IfConnected(time) => (own_period, Some(time.as_secs())),
            PodDrain::Declared(time) => (time.as_secs(), None),
        };

        let keeps = match member.kind.operator_row() {
            Some(_) => vec!["what its operator keeps".to_owned()],
            None => kept_claims(object).unwrap_or_default(),
        };

        Self {
            object: title(object),
            step,
            replicas: replicas_after_wake(member),
            grace_seconds,
            extended_grace_seconds,
            keeps,
        }
    }
}

fn kept_claims(object: &Value) -> Option<Vec<String>> {
    let pod = template(object)?.spec?;
    let mut claims = data::claims(&pod);
    if Workload::of_manifest(object)?.lifecycle.deletes_claims {
        claims.retain(|claim| !claim.is_from_template);
    }

    let described = claims
        .iter()
        .map(|claim| format!("{} at {}", claim.name, claim.path));
    Some(described.collect())
}

fn is_member(function: &Function, object: &Value) -> bool {
    function.spec.group.is_some() && is_workload_of(object, function)
}

fn describe_obstacle(member: &Function, reason: &Reason) -> String {
    let mut conflicts = member.plan.conflicts.iter();
    let harm = conflicts.find(|conflict| conflict.prevented_stop() == Some(PreventedStop::Any));
    match (harm, reason) {
        (Some(conflict), _) => conflict.to_string(),
        (None, Reason::Autoscaler(autoscaler)) if autoscaler.is_keda => {
            "KEDA sets its replicas; the chart's value operators={keda} pauses KEDA during sleep"
                .to_owned()
        }
        (None, _) => because(reason, &member.spec),
    }
}

fn replicas_after_wake(member: &Function) -> u32 {
    let before_sleep = match member.workload.sleep {
        Some(sleep) => sleep.replicas,
        None => member.replicas_requested,
    };

    match &member.autoscaler {
        _ if member.workload.is_stopped_by_owner => 0,
        Some(autoscaler) => autoscaler.replicas_min,
        None if member.spec.restores_replicas() => before_sleep,
        None => member.spec.replicas_at_start,
    }
}

/// Returns why an object that is no member keeps pods running, or `None` if it keeps none.
fn exclusion(inventory: &Inventory, object: &Value) -> Option<Exclusion> {
    if kind(object) == "Pod" && has_controller(object) {
        return exclusion_by_controller(inventory, object);
    }

    let template = pod_template(object);
    if kind(object) == "CronJob" {
        let opts_out = annotations::opts_out(&slimfaas_annotations(template));
        if opts_out && is_active_cron_job(object) {
            return Some(Exclusion::OptsOut);
        }
        return None;
    }

    // An owned object is reported through its owner, and Helm's hooks run only during an operation.
    let metadata = &object["metadata"];
    let is_hook = metadata["annotations"]["helm.sh/hook"].is_string();
    if is_hook || metadata["ownerReferences"].is_array() {
        return None;
    }

    if inventory.operator_kind(object).is_some() {
        return exclusion_despite_row(inventory, object);
    }

    match kind(object) {
        "Job" => None,
        "Pod" => Some(Exclusion::BarePod),
        _ if annotations::opts_out(&slimfaas_annotations(template)) => Some(Exclusion::OptsOut),
        _ if annotations::is_infrastructure(&pod_labels(object)) => Some(Exclusion::Infrastructure),
        "DaemonSet" => Some(Exclusion::DaemonSet),
        _ if is_scalable(object) => Some(Exclusion::NotRegistered),
        _ if template["spec"]["containers"].is_array() => Some(Exclusion::UnknownKind),
        _ if may_have_operator(object) => Some(Exclusion::CustomResource),
        _ => None,
    }
}

/// A resource that owns or scales a workload is reported through that workload.
fn exclusion_despite_row(inventory: &Inventory, resource: &Value) -> Option<Exclusion> {
    if annotations::opts_out(&slimfaas_annotations(resource)) {
        Some(Exclusion::OptsOut)
    } else if inventory.is_managed(resource) {
        Some(Exclusion::NotRegistered)
    } else {
        None
    }
}

/// Returns whether a pod keeps running, and is not reported through its owner.
pub(super) fn reports_pod(inventory: &Inventory, pod: &Value) -> bool {
    exclusion(inventory, pod).is_some()
}

/// Reports a pod in place of a controller that is not among the objects. On a cluster, only pods
/// show the custom resources of operators.
fn exclusion_by_controller(inventory: &Inventory, pod: &Value) -> Option<Exclusion> {
    let PodFacts { owner, stage, .. } = PodFacts::of(&typed(pod)?)?;
    let is_known_kind =
        owner.workload_kind().is_some() || matches!(&*owner.kind, "DaemonSet" | "Job");
    if is_known_kind || stage == Stage::Ended {
        return None;
    }

    let mut objects = inventory.in_namespace(&owner.namespace);
    if objects.any(|object| kind(object) == &*owner.kind && name(object) == &*owner.name) {
        return None;
    }
    let controller = format!("{} {}", owner.kind, owner.name).replace(char::is_control, "?");
    Some(Exclusion::OperatedPod(controller))
}

fn is_active_cron_job(object: &Value) -> bool {
    kind(object) == "CronJob" && object["spec"]["suspend"] != true
}

fn has_controller(object: &Value) -> bool {
    items(&object["metadata"]["ownerReferences"]).any(|owner| owner["controller"] == true)
}

fn may_have_operator(object: &Value) -> bool {
    let (group, _) = text(&object["apiVersion"])
        .split_once('/')
        .unwrap_or_default();
    group.contains('.')
        && !API_GROUPS_WITHOUT_PODS
            .iter()
            .any(|suffix| group.ends_with(suffix))
        && !KINDS_WITHOUT_PODS.contains(&kind(object))
}

/// Warns of a member whose permissions suggest that it works with pods instead of Services.
fn examine_api_use(inventory: &Inventory, member: &Value, findings: &mut Vec<Finding>) {
    let rules = rules_of(inventory, member);
    let finds_pods = ["pods", "endpoints", "endpointslices"]
        .into_iter()
        .any(|resource| allows(&rules, "list", resource));

    if allows(&rules, "create", "pods") {
        let message = "may create pods, which do not sleep, and keep the group awake while they \
                       are connected to it";
        findings.push(Finding::warning(member, message));
    } else if finds_pods {
        let message = "may discover pods through the API server, and miss them right after a wake; \
                       prefer discovery by Services, or order the start with SlimFaas/DependsOn";
        findings.push(Finding::warning(member, message));
    }
}

/// Returns the RBAC rules of a workload's service account.
fn rules_of<'a>(inventory: &'a Inventory, workload: &Value) -> Vec<&'a Value> {
    let account = pod_template(workload)["spec"]["serviceAccountName"]
        .as_str()
        .unwrap_or("default");
    let bindings = inventory
        .of_kind("RoleBinding")
        .chain(inventory.of_kind("ClusterRoleBinding"));

    let mut rules = Vec::new();
    for binding in bindings {
        let is_bound = items(&binding["subjects"]).any(|subject| {
            let home = subject["namespace"].as_str().unwrap_or(namespace(binding));
            subject["name"] == account && home == namespace(workload)
        });
        if !is_bound {
            continue;
        }

        let roles = inventory.objects.iter().filter(|role| binds(binding, role));
        rules.extend(roles.flat_map(|role| items(&role["rules"])));
    }
    rules
}

fn allows(rules: &[&Value], verb: &str, resource: &str) -> bool {
    rules.iter().any(|rule| {
        items(&rule["verbs"]).any(|allowed| allowed == verb || allowed == "*")
            && items(&rule["resources"]).any(|allowed| allowed == resource)
    })
}
