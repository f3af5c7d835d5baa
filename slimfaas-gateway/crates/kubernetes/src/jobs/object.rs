//! Converts CronJobs to definitions, and runs to Jobs. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{CronJob, Job, JobSpec as KubeJobSpec};
use k8s_openapi::api::core::v1::{
    ConfigMapKeySelector, Container, EnvVar as KubeEnvVar, EnvVarSource, ObjectFieldSelector,
    PodSpec, ResourceFieldSelector, ResourceRequirements, SecretKeySelector,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::Patch;
use serde_json::json;
use slimfaas_config::jobs;
use slimfaas_kube_objects::decode::Decode;
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::function::FunctionId;
use slimfaas_model::job::{
    ArgumentRisk, EnvVar, FieldRef, JobSpec, KeyRef, ResourceFieldRef, Resources, RestartPolicy,
    ticks,
};
use slimfaas_model::problem::Problem;
use slimfaas_orchestrator::jobs::{JobDefinition, RunToStart};

/// Labels that SlimFaas (.NET) also sets on a Job and its pods.
pub(super) const JOB_NAME: &str = "slimfaas-job-name";
/// The label with the id of the run that a Job executes.
pub const RUN_ID: &str = "slimfaas-job-element-id";
pub(super) const QUEUED: &str = "slimfaas-in-queue-timestamp";
pub(super) const STARTED: &str = "slimfaas-job-start-timestamp";

/// Annotation of a Job that is suspended until the log confirms its run. `spec.suspend` alone does
/// not show that, since queueing controllers suspend Jobs too.
pub(super) const HELD: &str = "SlimFaas/Held";

/// Margin added to the time to live after which Kubernetes removes a Job, in seconds. Normally the
/// gateway removes the Job in time; the margin keeps the result available if all gateways are down.
pub(super) const TTL_MARGIN_SECONDS: u32 = 600;

/// User id of the gateway's image.
const NONROOT_USER: u32 = 65532;

/// Defaults for a CronJob that does not set these fields.
const BACKOFF_LIMIT_DEFAULT: u32 = 1;
const TTL_SECONDS_DEFAULT: u32 = 60;

type Quantities = BTreeMap<String, Quantity>;

/// A job that a CronJob defines.
#[derive(Debug)]
pub(crate) struct CronJobDefinition {
    pub(super) id: FunctionId,
    pub(crate) job: JobDefinition,
    /// The template for the Jobs of its runs.
    pub(super) template: KubeJobSpec,
}

/// Converts a CronJob to a job definition, or returns `None` if it does not define a SlimFaas job.
pub(crate) fn definition(object: CronJob) -> Option<CronJobDefinition> {
    let metadata = object.metadata;
    let annotations = metadata.annotations.unwrap_or_default();
    if metadata.deletion_timestamp.is_some() || !jobs::is_job(&annotations) {
        return None;
    }

    let namespace = metadata.namespace?;
    let name = metadata.name?;
    let id = FunctionId::new(&namespace, &name);
    let spec = object.spec?;

    // Kubernetes would start runs of its own from a CronJob that is not suspended.
    if spec.suspend != Some(true) {
        tracing::warn!(
            job = %id,
            "ignoring CronJob with {}: \"true\": spec.suspend must be true",
            jobs::JOB
        );
        return None;
    }
    if !jobs::is_name(&id.name) {
        tracing::warn!(
            job = %id,
            "ignoring CronJob: the name must have 3 to 30 letters, digits, '_' and '-'"
        );
        return None;
    }

    let template = spec.job_template.spec?;
    let job = read_job(&id, &template, &annotations)?;
    Some(CronJobDefinition { id, job, template })
}

/// Reads a job from a CronJob's template and annotations, or returns `None` if the template has no
/// container.
fn read_job(
    id: &FunctionId,
    template: &KubeJobSpec,
    annotations: &BTreeMap<String, String>,
) -> Option<JobDefinition> {
    let pod = template.template.spec.as_ref()?;
    let container = pod.containers.first()?;
    let mut spec = read_spec(template, pod, container);
    let mut problems = jobs::annotate(&id.to_string(), &mut spec, annotations);

    // Without a command or an ENTRYPOINT, the first argument of a run is the binary to execute.
    let lacks_command = container.command.as_ref().is_none_or(Vec::is_empty);
    if spec.visibility == Visibility::Public && lacks_command && spec.argument_risk.is_none() {
        tracing::warn!(
            job = %id,
            "a public job has no command: if its image has no ENTRYPOINT either, external callers \
             can run any binary in it"
        );
    }
    if pod.containers.len() > 1 {
        let message = "more than one container: the options of runs apply to the first";
        problems.push(Problem::new("spec.jobTemplate", message));
    }

    Some(JobDefinition {
        spec: Arc::new(spec),
        problems,
    })
}

/// Reads the defaults of runs from a template, its `pod` and the first `container`.
fn read_spec(template: &KubeJobSpec, pod: &PodSpec, container: &Container) -> JobSpec {
    let variables = container.env.iter().flatten();
    let command = container.command.as_deref().unwrap_or_default();
    let args = container.args.as_deref().unwrap_or_default();
    let restart_policy = match pod.restart_policy.as_deref() {
        Some("OnFailure") => RestartPolicy::OnFailure,
        _ => RestartPolicy::Never,
    };

    let defaults = JobSpec::default();
    JobSpec {
        image: container.image.clone().unwrap_or_default(),
        environments: variables.filter_map(read_variable).collect(),
        argument_risk: ArgumentRisk::of(command, args),
        backoff_limit: unsigned(template.backoff_limit).unwrap_or(BACKOFF_LIMIT_DEFAULT),
        ttl_seconds: unsigned(template.ttl_seconds_after_finished).unwrap_or(TTL_SECONDS_DEFAULT),
        restart_policy,
        resources: read_resources(container).unwrap_or(defaults.resources),
        ..defaults
    }
}

fn read_resources(container: &Container) -> Option<Resources> {
    let ResourceRequirements {
        requests, limits, ..
    } = container.resources.as_ref()?;
    let resources = Resources {
        requests: from_quantities(requests.as_ref()),
        limits: from_quantities(limits.as_ref()),
    };

    // The API server returns an empty object if the owner set nothing.
    if resources == Resources::default() {
        return None;
    }
    Some(resources)
}

fn from_quantities(list: Option<&Quantities>) -> BTreeMap<String, String> {
    list.into_iter()
        .flatten()
        .map(|(name, Quantity(amount))| (name.clone(), amount.clone()))
        .collect()
}

fn to_quantities(list: &BTreeMap<String, String>) -> Option<Quantities> {
    if list.is_empty() {
        return None;
    }

    let quantities = list
        .iter()
        .map(|(name, amount)| (name.clone(), Quantity(amount.clone())));
    Some(quantities.collect())
}

pub(super) fn unsigned(field: Option<i32>) -> Option<u32> {
    field?.try_into().ok()
}

fn signed(value: u32) -> i32 {
    i32::try_from(value).unwrap_or(i32::MAX)
}

/// Converts an environment variable. Returns `None` for sources that runs cannot request; the
/// template keeps those.
fn read_variable(object: &KubeEnvVar) -> Option<EnvVar> {
    let mut variable = EnvVar {
        name: object.name.clone(),
        ..EnvVar::default()
    };
    let Some(source) = object.value_from.clone() else {
        // Kubernetes treats a variable with neither a value nor a source as empty.
        variable.value = Some(object.value.clone().unwrap_or_default());
        return Some(variable);
    };

    // `valueFrom` is a union: the API server accepts only one of these fields.
    if let Some(SecretKeySelector { name, key, .. }) = source.secret_key_ref {
        variable.secret_ref = Some(KeyRef { name, key });
    }
    if let Some(ConfigMapKeySelector { name, key, .. }) = source.config_map_key_ref {
        variable.config_map_ref = Some(KeyRef { name, key });
    }
    if let Some(ObjectFieldSelector { field_path, .. }) = source.field_ref {
        variable.field_ref = Some(FieldRef { field_path });
    }
    if let Some(selector) = source.resource_field_ref {
        variable.resource_field_ref = Some(ResourceFieldRef {
            container_name: selector.container_name,
            resource: selector.resource,
            divisor: selector.divisor.map(|Quantity(divisor)| divisor),
        });
    }

    // A kind of source that is not handled above leaves all references unset.
    let has_supported_source = variable.sources() == 1;
    has_supported_source.then_some(variable)
}

fn kube_variable(variable: &EnvVar) -> KubeEnvVar {
    let value_from = if variable.is_reference() {
        Some(to_env_var_source(variable.clone()))
    } else {
        None
    };

    KubeEnvVar {
        name: variable.name.clone(),
        value: variable.value.clone(),
        value_from,
    }
}

/// Converts the reference of an environment variable to its `valueFrom`. Both types are unions, so
/// a valid variable sets at most one of the fields.
fn to_env_var_source(variable: EnvVar) -> EnvVarSource {
    let mut source = EnvVarSource::default();

    if let Some(KeyRef { name, key }) = variable.secret_ref {
        source.secret_key_ref = Some(SecretKeySelector {
            name,
            key,
            optional: None,
        });
    }
    if let Some(KeyRef { name, key }) = variable.config_map_ref {
        source.config_map_key_ref = Some(ConfigMapKeySelector {
            name,
            key,
            optional: None,
        });
    }
    if let Some(FieldRef { field_path }) = variable.field_ref {
        source.field_ref = Some(ObjectFieldSelector {
            field_path,
            api_version: None,
        });
    }
    if let Some(reference) = variable.resource_field_ref {
        source.resource_field_ref = Some(ResourceFieldSelector {
            container_name: reference.container_name,
            resource: reference.resource,
            divisor: reference.divisor.map(Quantity),
        });
    }

    source
}

pub(crate) fn container_name(job: &FunctionId) -> String {
    job.name.replace('_', "-").trim_matches('-').to_owned()
}

/// Returns the template for jobs without one, if `namespace` enforces the Pod Security Standard
/// `restricted`. The pod runs as `user`, because the image's own user may be root, or a name that
/// the kubelet cannot verify.
pub(crate) fn restricted_template(namespace: &ObjectMeta, user: u32) -> Option<KubeJobSpec> {
    let level = namespace
        .labels
        .as_ref()?
        .get("pod-security.kubernetes.io/enforce")?;
    if level != "restricted" {
        return None;
    }

    let context = json!({
        "runAsNonRoot": true, "runAsUser": if user == 0 { NONROOT_USER } else { user },
        "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    });
    let template =
        json!({"template": {"spec": {"containers": [{"name": "", "securityContext": context}]}}});
    Some(KubeJobSpec::from_value(&template).expect("a JobSpec"))
}

/// The Job of a run: the definition's template, if any, with the options of this run.
pub(crate) fn run(run: &RunToStart, template: Option<KubeJobSpec>) -> Job {
    let spec = &run.spec;
    let mut annotations = BTreeMap::from([(HELD.to_owned(), "true".to_owned())]);
    if !spec.depends_on.is_empty() {
        annotations.insert(jobs::DEPENDS_ON.to_owned(), spec.depends_on.join(","));
    }

    let metadata = ObjectMeta {
        name: Some(run.name.text()),
        namespace: Some(run.name.job.namespace.to_string()),
        labels: Some(labels(run)),
        annotations: Some(annotations),
        ..ObjectMeta::default()
    };
    Job {
        metadata,
        spec: Some(suspended_spec(run, template.unwrap_or_default())),
        status: None,
    }
}

fn suspended_spec(run: &RunToStart, mut job: KubeJobSpec) -> KubeJobSpec {
    let spec = &run.spec;
    let ttl_seconds = spec.ttl_seconds.saturating_add(TTL_MARGIN_SECONDS);
    job.ttl_seconds_after_finished = Some(signed(ttl_seconds));
    job.backoff_limit = Some(signed(spec.backoff_limit));
    job.suspend = Some(true);

    let metadata = job.template.metadata.get_or_insert_default();
    metadata.labels.get_or_insert_default().extend(labels(run));

    let pod = job.template.spec.get_or_insert_with(PodSpec::default);
    pod.restart_policy = Some(spec.restart_policy.as_str().to_owned());
    if pod.containers.is_empty() {
        pod.containers.push(Container::default());
    }
    apply_run_options(&mut pod.containers[0], run);

    job
}

/// Builds the patch that releases a held Job. It applies only to the Job with this UID, and only
/// once.
pub(crate) fn unsuspend(uid: &str, suspend: bool) -> Patch<()> {
    let annotation = format!("/metadata/annotations/{}", HELD.replace('/', "~1"));
    let patch = json!([
        {"op": "test", "path": "/metadata/uid", "value": uid},
        {"op": "remove", "path": annotation},
        {"op": "replace", "path": "/spec/suspend", "value": suspend},
    ]);
    Patch::Json(Decode::from_value(&patch).expect("a JSON patch"))
}

fn apply_run_options(container: &mut Container, run: &RunToStart) {
    let spec = &run.spec;
    container.name = container_name(&run.name.job);
    container.image = Some(spec.image.clone());
    if let Some(args) = &spec.args {
        container.args = Some(args.clone());
    }

    let variables = container.env.get_or_insert_with(Vec::new);
    for variable in &spec.environments {
        set_variable(variables, variable);
    }

    let resources = container.resources.get_or_insert_default();
    resources.requests = to_quantities(&spec.resources.requests);
    resources.limits = to_quantities(&spec.resources.limits);
}

/// Sets a variable in its position, because `$(NAME)` refers only to earlier variables.
fn set_variable(variables: &mut Vec<KubeEnvVar>, variable: &EnvVar) {
    let Some(own) = variables.iter_mut().rfind(|own| own.name == variable.name) else {
        variables.push(kube_variable(variable));
        return;
    };

    // The template may say more than a run can, such as that a Secret is optional.
    if read_variable(own).as_ref() != Some(variable) {
        *own = kube_variable(variable);
    }
}

fn labels(run: &RunToStart) -> BTreeMap<String, String> {
    let all = [
        (JOB_NAME, run.name.job.name.to_string()),
        (RUN_ID, run.name.id.to_string()),
        (QUEUED, ticks(run.queued_ms).to_string()),
        (STARTED, ticks(run.started_ms).to_string()),
        ("app.kubernetes.io/managed-by", "slimfaas".to_owned()),
    ];
    all.into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
}

#[cfg(test)]
mod tests {
    use json_patch::patch as json_patch;
    use serde_json::Value;
    use slimfaas_kube_objects::fixtures::decoded;
    use slimfaas_model::id::RunId;
    use slimfaas_model::job::RunSpec;
    use slimfaas_orchestrator::run_name::RunName;

    use super::super::seen::ObservedRun;
    use super::*;

    fn cron_job() -> Value {
        let container = json!({
            "name": "main", "image": "repo/report:1", "command": ["/report"],
            "envFrom": [{"configMapRef": {"name": "all"}}],
            "env": [
                {"name": "PLAIN", "value": "v"},
                {"name": "SECRET", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}},
                {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
            ],
            "resources": {"requests": {"cpu": "200m"}, "limits": {"cpu": "400m"}},
        });

        json!({
            "metadata": {"name": "report", "namespace": "demo", "uid": "u", "annotations": {
                "SlimFaas/Job": "true", "SlimFaas/JobImagesWhitelist": "repo/report:*",
                "SlimFaas/DefaultVisibility": "Public", "SlimFaas/NumberParallelJob": "3",
            }},
            "spec": {"schedule": "0 0 * * *", "suspend": true, "jobTemplate": {"spec": {
                "backoffLimit": 4, "ttlSecondsAfterFinished": 30, "activeDeadlineSeconds": 7,
                "template": {
                    "metadata": {"labels": {"team": "x"}},
                    "spec": {
                        "restartPolicy": "OnFailure", "serviceAccountName": "reporter",
                        "containers": [container],
                    },
                },
            }}},
        })
    }

    fn read(object: Value) -> Option<CronJobDefinition> {
        definition(decoded(&object))
    }

    #[test]
    fn suspended_cron_job_is_a_definition() {
        let CronJobDefinition { id, job, .. } = read(cron_job()).unwrap();
        assert_eq!(id, FunctionId::new("demo", "report"));
        assert_eq!(job.problems, []);

        let spec = &*job.spec;
        let variables: Vec<_> = spec.environments.iter().map(|env| &env.name).collect();
        assert_eq!(spec.image, "repo/report:1");
        assert_eq!(spec.concurrency, 3);
        assert_eq!(spec.backoff_limit, 4);
        assert_eq!(spec.ttl_seconds, 30);
        assert_eq!(spec.visibility, Visibility::Public);
        assert_eq!(spec.restart_policy.as_str(), "OnFailure");
        assert_eq!(variables, ["PLAIN", "SECRET", "NODE"]);
        assert_eq!(spec.resources.limits["cpu"], "400m");
        assert_eq!(spec.argument_risk, None);
    }

    #[test]
    fn notes_why_arguments_could_select_what_runs() {
        for (field, value, expected) in [
            (
                "command",
                json!(["sh", "-c"]),
                Some(ArgumentRisk::AwaitsCode("-c".to_owned())),
            ),
            ("command", json!([]), None),
            (
                "args",
                json!(["run", "report"]),
                Some(ArgumentRisk::ReplacesArgs),
            ),
        ] {
            let mut object = cron_job();
            let template = &mut object["spec"]["jobTemplate"]["spec"]["template"];
            template["spec"]["containers"][0][field] = value;

            let spec = read(object).unwrap().job.spec;

            assert_eq!(spec.argument_risk, expected, "{field}");
        }
    }

    #[test]
    fn other_cron_jobs_are_ignored() {
        let mut awake = cron_job();
        awake["spec"]["suspend"] = json!(false);
        assert!(read(awake).is_none(), "Kubernetes runs it");

        let mut other = cron_job();
        other["metadata"]["annotations"] = json!({});
        assert!(read(other).is_none());
    }

    #[test]
    fn a_bare_template_gets_defaults() {
        let mut bare = cron_job();
        bare["spec"]["jobTemplate"]["spec"] =
            json!({"template": {"spec": {"containers": [{"name": "main", "resources": {}}]}}});

        let spec = read(bare).unwrap().job.spec;

        assert_eq!(spec.backoff_limit, 1);
        assert_eq!(spec.ttl_seconds, 60);
        assert_eq!(spec.resources.requests["memory"], "100Mi");
    }

    fn variables() -> Vec<EnvVar> {
        let plain = EnvVar {
            name: "PLAIN".into(),
            value: Some("asked".into()),
            ..EnvVar::default()
        };
        let secret = Some(KeyRef {
            name: "s".into(),
            key: "k".into(),
        });
        let other = EnvVar {
            name: "OTHER".into(),
            secret_ref: secret,
            ..EnvVar::default()
        };
        vec![plain, other]
    }

    fn start(template: Option<KubeJobSpec>) -> Job {
        let spec = RunSpec {
            image: "repo/report:2".into(),
            args: Some(vec!["42".into()]),
            environments: variables(),
            resources: Resources {
                requests: BTreeMap::from([("cpu".into(), "100m".into())]),
                limits: BTreeMap::new(),
            },
            depends_on: vec!["mysql".into(), "fib".into()],
            backoff_limit: 2,
            ttl_seconds: 9,
            restart_policy: RestartPolicy::Never,
        };

        let id = RunId::parse("0190a6b0-0000-7000-8000-000000000001").unwrap();
        let name = RunName {
            id,
            job: FunctionId::new("demo", "report"),
        };
        let to_start = RunToStart {
            name,
            spec,
            queued_ms: 1000,
            started_ms: 2000,
        };
        run(&to_start, template)
    }

    #[test]
    fn run_is_a_job_with_the_dotnet_labels() {
        let job = serde_json::to_value(start(None)).unwrap();

        let labels = json!({
            "app.kubernetes.io/managed-by": "slimfaas",
            "slimfaas-in-queue-timestamp": "621355968010000000",
            "slimfaas-job-element-id": "0190a6b0-0000-7000-8000-000000000001",
            "slimfaas-job-name": "report",
            "slimfaas-job-start-timestamp": "621355968020000000",
        });
        assert_eq!(job["metadata"]["labels"], labels);
        assert_eq!(
            job["metadata"]["annotations"],
            json!({"SlimFaas/DependsOn": "mysql,fib", "SlimFaas/Held": "true"})
        );

        let pod = json!({"restartPolicy": "Never", "containers": [{
            "name": "report", "image": "repo/report:2", "args": ["42"],
            "env": [
                {"name": "PLAIN", "value": "asked"},
                {"name": "OTHER", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}},
            ],
            "resources": {"requests": {"cpu": "100m"}},
        }]});
        let spec = json!({
            "backoffLimit": 2, "ttlSecondsAfterFinished": 609, "suspend": true,
            "template": {"metadata": {"labels": labels}, "spec": pod},
        });
        assert_eq!(job["spec"], spec);

        let observed = ObservedRun::of(&start(None)).unwrap();
        assert_eq!(&*observed.name.job.name, "report");

        let found = observed.seen;
        assert_eq!(found.queued_ms, 1000);
        assert_eq!(found.started_ms, 2000);
        assert_eq!(found.ttl_ms, 9000);
    }

    fn held(job: &Value) -> Option<Arc<str>> {
        ObservedRun::of(&decoded(job)).unwrap().seen.held
    }

    #[test]
    fn unsuspends_only_the_held_instance() {
        let mut job = serde_json::to_value(start(None)).unwrap();
        job["metadata"]["uid"] = json!("u-1");
        assert_eq!(held(&job).as_deref(), Some("u-1"));

        let Patch::Json::<()>(patch) = unsuspend("u-2", false) else {
            panic!("a JSON patch")
        };
        assert!(
            json_patch(&mut job, &patch).is_err(),
            "another instance of the same run"
        );

        let Patch::Json::<()>(patch) = unsuspend("u-1", false) else {
            panic!("a JSON patch")
        };
        json_patch(&mut job, &patch).unwrap();
        assert_eq!(held(&job), None);
        assert_eq!(job["spec"]["suspend"], false);
        assert!(
            json_patch(&mut job, &patch).is_err(),
            "already unsuspended: a later suspension is not ours"
        );
    }

    #[test]
    fn run_keeps_the_rest_of_its_template() {
        let template = read(cron_job()).unwrap().template;

        let job = serde_json::to_value(start(Some(template))).unwrap();

        let spec = &job["spec"];
        assert_eq!(spec["activeDeadlineSeconds"], 7);
        assert_eq!(spec["backoffLimit"], 2);
        assert_eq!(spec["template"]["metadata"]["labels"]["team"], "x");
        assert_eq!(spec["template"]["spec"]["serviceAccountName"], "reporter");

        let container = &spec["template"]["spec"]["containers"][0];
        assert_eq!(container["command"], json!(["/report"]));
        assert_eq!(container["image"], "repo/report:2");
        assert_eq!(
            container["envFrom"],
            json!([{"configMapRef": {"name": "all"}}])
        );
        let names: Vec<&str> = container["env"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|v| v["name"].as_str())
            .collect();
        assert_eq!(names, ["PLAIN", "SECRET", "NODE", "OTHER"]);
        assert_eq!(container["env"][0]["value"], "asked");
        assert_eq!(container["resources"], json!({"requests": {"cpu": "100m"}}));
    }

    #[test]
    fn an_optional_secret_stays_optional() {
        let mut object = cron_job();
        let reference = json!({"secretKeyRef": {"name": "s", "key": "k", "optional": true}});
        let variable = json!({"name": "OTHER", "valueFrom": reference});
        let pod = &mut object["spec"]["jobTemplate"]["spec"]["template"]["spec"];
        pod["containers"][0]["env"] = json!([variable]);
        let template = read(object).unwrap().template;

        let job = serde_json::to_value(start(Some(template))).unwrap();

        let container = &job["spec"]["template"]["spec"]["containers"][0];
        assert_eq!(container["env"][0], variable);
    }

    #[test]
    fn equal_cron_jobs_of_two_namespaces_have_their_own_schedules() {
        let [staging, production] = ["staging", "production"].map(|namespace| {
            let mut object = cron_job();
            object["metadata"]["namespace"] = json!(namespace);
            object["metadata"]["annotations"]["SlimFaas/Schedules"] =
                json!(r#"[{"Schedule": "0 4 * * *"}]"#);
            read(object).unwrap().job.spec.schedules[0].id
        });

        assert_ne!(staging, production);
    }
}
