//! Combines a job's definition and a request into the spec of a run. Pure.
//!
//! Callers from inside may change whatever the definition allows them to. Callers from outside may
//! not choose what runs, with which permissions, or what it waits for: they set arguments, and
//! those variables that the job's owner lists. Variables such as `LD_PRELOAD` or `NODE_OPTIONS` are
//! code; no list of the dangerous ones would ever be complete.

use std::collections::BTreeMap;

use slimfaas_model::job::{
    ArgumentRisk, ENVIRONMENTS_WHITELIST, EnvVar, JobSpec, Resources, RunRequest, RunSpec,
};
use slimfaas_model::resources::quantity;

/// Maximum number of arguments, variables or dependencies of one run; their total size has a
/// separate limit.
pub(crate) const ENTRIES_MAX: usize = 1000;

/// Maximum length of an image, and of other input, that a refusal repeats, in characters.
const QUOTED_IMAGE_CHARS: usize = 256;
const QUOTED_CHARS: usize = 64;

/// Origin of a request for a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requester {
    /// A workload of the job's namespace, an administrator, or the job's owner.
    Inside,
    /// Any other caller.
    Outside,
}

/// Reason why a request is rejected; the text is sent to the caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RunRefusal {
    #[error("Image: {0:?} is neither this job's image nor matched by its ImagesWhitelist")]
    Image(String),
    #[error("Resources: {name}: {quantity:?} is not a quantity such as 500m or 128Mi")]
    Quantity { name: String, quantity: String },
    #[error(
        "Environments: {0:?} must have a name and exactly one of Value, SecretRef, ConfigMapRef, \
         FieldRef and ResourceFieldRef"
    )]
    Variable(String),
    #[error(
        "Environments: {0:?} is a reference, which only callers from inside the cluster may use"
    )]
    Reference(String),
    #[error(
        "Environments: {0:?} cannot be set by callers from outside, unless the job's owner lists \
         it in the annotation {ENVIRONMENTS_WHITELIST}"
    )]
    UnlistedVariable(String),
    #[error("{0}: callers from outside cannot change it")]
    InsideOnly(&'static str),
    #[error("Args: callers from outside cannot set any, because {0}")]
    Arguments(ArgumentRisk),
    #[error(
        "Args, Environments: callers from outside cannot use \"$(\", because Kubernetes replaces \
         $(NAME) with a variable of the job, which may be a secret"
    )]
    Expansion,
    #[error("more than {ENTRIES_MAX} entries of Args, Environments or DependsOn")]
    TooMany,
    #[error("the job is private now, and the caller was not inside the cluster")]
    Private,
    #[error("the job is no longer defined")]
    Undefined,
}

/// Returns the spec of the requested run, unless `requester` may not ask for it.
///
/// # Errors
///
/// Returns the first rule that the request violates.
pub fn resolve(
    job: &JobSpec,
    request: &RunRequest,
    requester: Requester,
) -> Result<RunSpec, RunRefusal> {
    let image = choose_image(job, request)?;

    let variables = request.environments.as_deref().unwrap_or_default();
    check_variables(job, variables, requester)?;

    let depends_on = request.depends_on.as_ref().unwrap_or(&job.depends_on);
    let argument_count = request.args.as_ref().map_or(0, Vec::len);
    let list_lengths = [argument_count, variables.len(), depends_on.len()];
    if list_lengths.into_iter().any(|length| length > ENTRIES_MAX) {
        return Err(RunRefusal::TooMany);
    }

    let resources = cap_resources(&job.resources, request.resources.as_ref())?;
    let run = RunSpec {
        image,
        args: request.args.clone(),
        environments: merge_variables(&job.environments, variables),
        resources,
        depends_on: depends_on.clone(),
        // These come from the definition, whatever the request contains, as in SlimFaas (.NET).
        backoff_limit: job.backoff_limit,
        ttl_seconds: job.ttl_seconds,
        restart_policy: job.restart_policy,
    };

    match requester {
        Requester::Inside => Ok(run),
        // External callers may set arguments and variables, but must not choose what runs.
        Requester::Outside => {
            check_no_expansion(request)?;
            check_unchanged(job, run)
        }
    }
}

/// Returns the requested image if the job allows it, or the job's own if the request names none.
fn choose_image(job: &JobSpec, request: &RunRequest) -> Result<String, RunRefusal> {
    match request.image.as_deref().map(str::trim) {
        None | Some("") => Ok(job.image.clone()),
        Some(image) => check_image(job, image).map(|()| image.to_owned()),
    }
}

/// Checks that a requester may choose `image`.
pub(super) fn check_image(job: &JobSpec, image: &str) -> Result<(), RunRefusal> {
    if may_run(job, image) {
        Ok(())
    } else {
        Err(RunRefusal::Image(truncated(image, QUOTED_IMAGE_CHARS)))
    }
}

fn truncated(text: &str, chars_max: usize) -> String {
    text.chars().take(chars_max).collect()
}

/// The kubelet expands `$(NAME)` in a container's arguments and variables, so a job that logs an
/// argument would show its secrets to the caller.
fn check_no_expansion(request: &RunRequest) -> Result<(), RunRefusal> {
    let arguments = request.args.iter().flatten();
    let variables = request.environments.iter().flatten();
    let values = variables.filter_map(|variable| variable.value.as_ref());

    if arguments.chain(values).any(|text| text.contains("$(")) {
        return Err(RunRefusal::Expansion);
    }
    Ok(())
}

/// Callers from outside may only repeat these values of the job.
fn check_unchanged(job: &JobSpec, run: RunSpec) -> Result<RunSpec, RunRefusal> {
    if run.image != job.image {
        return Err(RunRefusal::InsideOnly("Image"));
    }
    // With fewer resources a run would hold its slot for longer.
    if run.resources != job.resources {
        return Err(RunRefusal::InsideOnly("Resources"));
    }
    // A run could start private functions, or wait forever.
    if run.depends_on != job.depends_on {
        return Err(RunRefusal::InsideOnly("DependsOn"));
    }

    check_external_arguments(job, &run)?;
    Ok(run)
}

/// Checks that the arguments of an external caller cannot select what runs.
pub(super) fn check_external_arguments(job: &JobSpec, run: &RunSpec) -> Result<(), RunRefusal> {
    match &job.argument_risk {
        Some(risk) if risk.applies_to(run.args.as_deref()) => {
            Err(RunRefusal::Arguments(risk.clone()))
        }
        _ => Ok(()),
    }
}

/// Resolves a schedule of the job's definition, which may also set backoff limit, time to live and
/// restart policy.
pub(crate) fn resolve_configured(
    job: &JobSpec,
    request: &RunRequest,
) -> Result<RunSpec, RunRefusal> {
    let run = resolve(job, request, Requester::Inside)?;
    Ok(RunSpec {
        backoff_limit: request.backoff_limit.unwrap_or(run.backoff_limit),
        ttl_seconds: request
            .ttl_seconds_after_finished
            .unwrap_or(run.ttl_seconds),
        restart_policy: request.restart_policy.unwrap_or(run.restart_policy),
        ..run
    })
}

/// The job's own image is always allowed.
fn may_run(job: &JobSpec, image: &str) -> bool {
    image == job.image
        || job
            .images_whitelist
            .iter()
            .any(|pattern| matches(pattern.trim(), image))
}

/// Returns whether `pattern`, in which `*` stands for any characters, matches the whole of `text`.
fn matches(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = text.strip_prefix(first) else {
        return false;
    };
    let Some(last) = parts.next_back() else {
        return rest.is_empty();
    };

    for part in parts {
        let Some(at) = rest.find(part) else {
            return false;
        };
        rest = &rest[at + part.len()..];
    }
    rest.ends_with(last)
}

fn check_variables(
    job: &JobSpec,
    variables: &[EnvVar],
    requester: Requester,
) -> Result<(), RunRefusal> {
    for variable in variables {
        let name = truncated(&variable.name, QUOTED_CHARS);
        let is_name = !variable.name.is_empty() && !variable.name.contains(['=', '\0']);
        if !is_name || variable.sources() > 1 {
            return Err(RunRefusal::Variable(name));
        }

        if requester == Requester::Inside {
            continue;
        }
        if variable.is_reference() {
            return Err(RunRefusal::Reference(name));
        }
        if !job.environments_whitelist.contains(&variable.name) {
            return Err(RunRefusal::UnlistedVariable(name));
        }
    }
    Ok(())
}

/// Merges variables by name; the request takes precedence.
fn merge_variables(defined: &[EnvVar], requested: &[EnvVar]) -> Vec<EnvVar> {
    let kept = defined.iter().filter(|defined| {
        !requested
            .iter()
            .any(|requested| requested.name == defined.name)
    });
    kept.chain(requested).cloned().collect()
}

/// The requested quantities, capped at those of the job.
fn cap_resources(
    defined: &Resources,
    requested: Option<&Resources>,
) -> Result<Resources, RunRefusal> {
    let Some(requested) = requested else {
        return Ok(defined.clone());
    };
    Ok(Resources {
        requests: cap(&defined.requests, &requested.requests)?,
        limits: cap(&defined.limits, &requested.limits)?,
    })
}

fn cap(
    defined: &BTreeMap<String, String>,
    requested: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, RunRefusal> {
    let mut all = defined.clone();
    for (name, quantity) in requested {
        let amount = quantity::parse(quantity).ok_or_else(|| RunRefusal::Quantity {
            name: truncated(name, QUOTED_CHARS),
            quantity: truncated(quantity, QUOTED_CHARS),
        })?;

        // Resources that the job does not have are ignored.
        let allowed = defined
            .get(name)
            .and_then(|defined| quantity::parse(defined));
        if allowed.is_some_and(|allowed| amount <= allowed) {
            all.insert(name.clone(), quantity.clone());
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(image: &str, whitelist: &[&str]) -> JobSpec {
        let images_whitelist = whitelist
            .iter()
            .map(|pattern| (*pattern).to_owned())
            .collect();
        JobSpec {
            image: image.to_owned(),
            images_whitelist,
            ..JobSpec::default()
        }
    }

    fn named(image: &str) -> RunRequest {
        RunRequest {
            image: Some(image.to_owned()),
            ..RunRequest::default()
        }
    }

    #[test]
    fn accepts_the_jobs_image_and_its_whitelist() {
        let check = |job: &JobSpec, image: &str, expected: Option<&str>| {
            let run = resolve(job, &named(image), Requester::Inside);
            assert_eq!(
                run.as_ref().ok().map(|run| run.image.as_str()),
                expected,
                "{image}: {run:?}"
            );
        };
        let own = job("repo/fib:1", &[]);
        check(&own, "", Some("repo/fib:1"));
        check(&own, "repo/fib:1", Some("repo/fib:1"));
        check(&own, "repo/fib:2", None);
        let listed = job("repo/fib:1", &["repo/fib:*", "x/*/y@*-z"]);
        check(&listed, "repo/fib:2", Some("repo/fib:2"));
        check(&listed, "evil/repo/fib:2", None);
        check(&listed, "x/a/b/y@1-z", Some("x/a/b/y@1-z"));
        check(&listed, "x/y@-z", None);
        check(&listed, "x/a/y@1-zz", None);
        check(&job("", &["exact"]), "exact", Some("exact"));
        check(&job("", &["exact"]), "exactly", None);
        check(&job("", &["a*a"]), "a", None);
    }

    #[test]
    fn caps_resources_at_those_of_the_job() {
        let quantities = |list: &[(&str, &str)]| -> BTreeMap<String, String> {
            list.iter()
                .map(|(name, quantity)| ((*name).to_owned(), (*quantity).to_owned()))
                .collect()
        };
        let job = JobSpec {
            resources: Resources {
                requests: quantities(&[("cpu", "400m"), ("memory", "400Mi")]),
                limits: quantities(&[("cpu", "1")]),
            },
            ..JobSpec::default()
        };
        let asked = Resources {
            requests: quantities(&[("cpu", "200m"), ("memory", "1Gi"), ("nvidia.com/gpu", "1")]),
            limits: quantities(&[("cpu", "1000m")]),
        };
        let request = RunRequest {
            resources: Some(asked),
            ..RunRequest::default()
        };
        let run = resolve(&job, &request, Requester::Inside).unwrap();
        assert_eq!(
            run.resources.requests,
            quantities(&[("cpu", "200m"), ("memory", "400Mi")])
        );
        assert_eq!(run.resources.limits, quantities(&[("cpu", "1000m")]));
        let bad = Resources {
            requests: quantities(&[("cpu", "lots")]),
            ..Resources::default()
        };
        let refused = resolve(
            &job,
            &RunRequest {
                resources: Some(bad),
                ..RunRequest::default()
            },
            Requester::Inside,
        );
        assert_eq!(
            refused,
            Err(RunRefusal::Quantity {
                name: "cpu".to_owned(),
                quantity: "lots".to_owned()
            })
        );
    }

    #[test]
    fn merges_variables_by_name_and_rejects_references_from_outside() {
        use Requester::{Inside, Outside};
        let value = |name: &str, value: &str| EnvVar {
            name: name.to_owned(),
            value: Some(value.to_owned()),
            ..EnvVar::default()
        };
        let job = JobSpec {
            environments: vec![value("A", "own"), value("B", "own")],
            ..JobSpec::default()
        };
        let asking = |environments: Vec<EnvVar>| RunRequest {
            environments: Some(environments),
            ..RunRequest::default()
        };
        let run = resolve(
            &job,
            &asking(vec![value("B", "asked"), value("C", "")]),
            Inside,
        )
        .unwrap();
        assert_eq!(
            run.environments,
            [value("A", "own"), value("B", "asked"), value("C", "")]
        );
        let secret = EnvVar {
            name: "S".to_owned(),
            secret_ref: Some(slimfaas_model::job::KeyRef {
                name: "s".to_owned(),
                key: "k".to_owned(),
            }),
            ..EnvVar::default()
        };
        assert_eq!(
            resolve(&job, &asking(vec![secret.clone()]), Outside),
            Err(RunRefusal::Reference("S".to_owned()))
        );
        assert!(resolve(&job, &asking(vec![secret.clone()]), Inside).is_ok());
        let both = EnvVar {
            value: Some(String::new()),
            ..secret
        };
        assert_eq!(
            resolve(&job, &asking(vec![both]), Inside),
            Err(RunRefusal::Variable("S".to_owned()))
        );
        assert_eq!(
            resolve(&job, &asking(vec![value("a=b", "")]), Inside),
            Err(RunRefusal::Variable("a=b".to_owned()))
        );
        let many = RunRequest {
            args: Some(vec![String::new(); ENTRIES_MAX + 1]),
            ..RunRequest::default()
        };
        assert_eq!(resolve(&job, &many, Inside), Err(RunRefusal::TooMany));
    }

    #[test]
    fn only_configured_schedules_override_retries_and_ttl() {
        let request = RunRequest {
            backoff_limit: Some(7),
            ttl_seconds_after_finished: Some(8),
            restart_policy: Some(slimfaas_model::job::RestartPolicy::OnFailure),
            ..RunRequest::default()
        };
        let run = resolve(&JobSpec::default(), &request, Requester::Inside).unwrap();
        assert_eq!((run.backoff_limit, run.ttl_seconds), (1, 60));
        let run = resolve_configured(&JobSpec::default(), &request).unwrap();
        assert_eq!(
            (
                run.backoff_limit,
                run.ttl_seconds,
                run.restart_policy.as_str()
            ),
            (7, 8, "OnFailure")
        );
    }

    #[test]
    fn callers_from_outside_set_only_arguments_and_listed_variables() {
        let texts =
            |list: &[&str]| -> Vec<String> { list.iter().map(|text| (*text).to_owned()).collect() };
        let own = EnvVar {
            name: "TOKEN".to_owned(),
            value: Some("secret".to_owned()),
            ..EnvVar::default()
        };
        let job = JobSpec {
            image: "repo/report:1".to_owned(),
            images_whitelist: texts(&["*"]),
            depends_on: texts(&["database"]),
            environments: vec![own],
            environments_whitelist: texts(&["MONTH"]),
            ..JobSpec::default()
        };
        let check = |body: &str, expected: Result<(), RunRefusal>| {
            let request: RunRequest = serde_json::from_str(body).expect("a request");
            assert_eq!(
                resolve(&job, &request, Requester::Outside).map(drop),
                expected,
                "{body}"
            );
            assert!(resolve(&job, &request, Requester::Inside).is_ok(), "{body}");
        };
        let unlisted = |name: &str| Err(RunRefusal::UnlistedVariable(name.to_owned()));
        let variable =
            |name: &str| format!(r#"{{"Environments": [{{"Name": "{name}", "Value": "x"}}]}}"#);
        check("{}", Ok(()));
        check(r#"{"Args": ["--month", "6"]}"#, Ok(()));
        check(&variable("MONTH"), Ok(()));
        for name in [
            "LD_PRELOAD",
            "NODE_OPTIONS",
            "BASH_FUNC_echo%%",
            "PATH",
            "TOKEN",
            "month",
            "MONTH ",
        ] {
            check(&variable(name), unlisted(name));
        }
        check(
            r#"{"Image": "repo/report:1", "DependsOn": ["database"]}"#,
            Ok(()),
        );
        check(
            r#"{"Image": "repo/report:2"}"#,
            Err(RunRefusal::InsideOnly("Image")),
        );
        check(
            r#"{"DependsOn": ["database", "private"]}"#,
            Err(RunRefusal::InsideOnly("DependsOn")),
        );
        check(
            r#"{"DependsOn": []}"#,
            Err(RunRefusal::InsideOnly("DependsOn")),
        );
        // Higher quantities are capped before the check.
        check(r#"{"Resources": {"Requests": {"cpu": "100"}}}"#, Ok(()));
        check(
            r#"{"Resources": {"Limits": {"cpu": "1m"}}}"#,
            Err(RunRefusal::InsideOnly("Resources")),
        );
    }

    #[test]
    fn rejects_text_from_outside_that_kubernetes_would_expand() {
        let job = JobSpec {
            environments_whitelist: vec!["MONTH".to_owned()],
            ..JobSpec::default()
        };
        let check = |body: &str, expected: Result<(), RunRefusal>| {
            let request: RunRequest = serde_json::from_str(body).expect("a request");
            let outcome = resolve(&job, &request, Requester::Outside).map(drop);
            assert_eq!(outcome, expected, "{body}");
            assert!(resolve(&job, &request, Requester::Inside).is_ok(), "{body}");
        };

        check(r#"{"Args": ["$5 (net)", "${TOKEN}"]}"#, Ok(()));
        for body in [
            r#"{"Args": ["acme", "--name=$(TOKEN)"]}"#,
            r#"{"Args": ["$$$(TOKEN)"]}"#,
            r#"{"Environments": [{"Name": "MONTH", "Value": "$(TOKEN)"}]}"#,
        ] {
            check(body, Err(RunRefusal::Expansion));
        }
    }

    #[test]
    fn rejects_arguments_from_outside_that_a_shell_would_run() {
        let risk = ArgumentRisk::AwaitsCode("-c".to_owned());
        let job = JobSpec {
            argument_risk: Some(risk.clone()),
            ..JobSpec::default()
        };
        let asking = |args: &[&str]| RunRequest {
            args: Some(args.iter().map(|arg| (*arg).to_owned()).collect()),
            ..RunRequest::default()
        };
        let refused = Err(RunRefusal::Arguments(risk));
        assert_eq!(resolve(&job, &asking(&["id"]), Requester::Outside), refused);
        assert!(resolve(&job, &asking(&[]), Requester::Outside).is_ok());
        assert!(resolve(&job, &asking(&["id"]), Requester::Inside).is_ok());
    }
}
