//! Parses `SLIMFAAS_JOBS_CONFIGURATION`, in the current and the legacy format, and the annotations
//! of jobs. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::Value;
use slimfaas_model::access::callback::CallbackUrl;
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::hash::stable_hash;
use slimfaas_model::job::{
    ConfiguredSchedule, DEFAULT_JOB, ENVIRONMENTS_WHITELIST, EnvVar, JobSpec, Resources,
    RestartPolicy, ScheduleRequest,
};
use slimfaas_model::problem::Problem;
use slimfaas_model::time::cron::{Cron, CronError};

use crate::suggest;
use crate::text::{
    NAMES_SYNTAX, OVERSIZED, describe_document, describe_json_error, entries, invalid_message,
    names, quoted, within_limit,
};

/// The name of the variable.
pub(crate) const KEY: &str = "SLIMFAAS_JOBS_CONFIGURATION";

/// Marks a suspended CronJob, or a job of a local manifest.
pub const JOB: &str = "SlimFaas/Job";
const WHITELIST: &str = "SlimFaas/JobImagesWhitelist";
/// The annotation that lists the URLs to which a run may report its end.
pub const CALLBACK_URLS: &str = "SlimFaas/CallbackUrls";
const VISIBILITY: &str = "SlimFaas/DefaultVisibility";
const CONCURRENCY: &str = "SlimFaas/NumberParallelJob";
/// The annotation that lists the workloads that must be ready before a run starts.
pub const DEPENDS_ON: &str = "SlimFaas/DependsOn";
pub(crate) const SCHEDULES: &str = "SlimFaas/Schedules";

/// The annotations that [`annotate`] reads, in that order.
const ANNOTATIONS: [&str; 7] = [
    WHITELIST,
    ENVIRONMENTS_WHITELIST,
    CALLBACK_URLS,
    VISIBILITY,
    CONCURRENCY,
    DEPENDS_ON,
    SCHEDULES,
];

/// Maximum comma-separated parts of an annotation, each of which may become an allocation or a
/// problem.
const PARTS_MAX: usize = 512;

/// Upper bound on the concurrency limit of a job.
const CONCURRENCY_MAX: u32 = 10_000;

/// Maximum retention of a finished run, in seconds: one week.
const TTL_SECONDS_MAX: u32 = 7 * 24 * 3600;

/// The jobs defined by `SLIMFAAS_JOBS_CONFIGURATION`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct JobsConfiguration {
    /// Job definitions by lower-case name.
    pub jobs: BTreeMap<String, Arc<JobSpec>>,
    /// Definition used for all other job names; `None` disables dynamic jobs.
    pub dynamic: Option<Arc<JobSpec>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct JobsDocument {
    configurations: BTreeMap<String, ConfiguredJob>,
    schedules: BTreeMap<String, Vec<ScheduleRequest>>,
    /// The old name of `configurations`.
    jobs: BTreeMap<String, ConfiguredJob>,
    default_number_parallel_request: Option<u32>,
    default_visibility: Option<String>,
    allow_dynamic_job: bool,
    #[serde(flatten)]
    unknown: BTreeMap<String, Value>,
}

const DOCUMENT_FIELDS: [&str; 6] = [
    "Configurations",
    "Schedules",
    "Jobs",
    "DefaultNumberParallelRequest",
    "DefaultVisibility",
    "AllowDynamicJob",
];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ConfiguredJob {
    image: Option<String>,
    images_whitelist: Option<Vec<String>>,
    resources: Option<Resources>,
    depends_on: Option<Vec<String>>,
    environments: Option<Vec<EnvVar>>,
    environments_whitelist: Option<Vec<String>>,
    callback_urls: Option<Vec<String>>,
    backoff_limit: Option<u32>,
    visibility: Option<String>,
    number_parallel_job: Option<u32>,
    /// The old name of `number_parallel_job`.
    number_parallel_request: Option<u32>,
    ttl_seconds_after_finished: Option<u32>,
    restart_policy: Option<RestartPolicy>,
    #[serde(flatten)]
    unknown: BTreeMap<String, Value>,
}

const ENTRY_FIELDS: [&str; 13] = [
    "Image",
    "ImagesWhitelist",
    "Resources",
    "DependsOn",
    "Environments",
    "EnvironmentsWhitelist",
    "CallbackUrls",
    "BackoffLimit",
    "Visibility",
    "NumberParallelJob",
    "NumberParallelRequest",
    "TtlSecondsAfterFinished",
    "RestartPolicy",
];

const EXAMPLE: &str =
    r#"{"Configurations":{"report":{"Image":"example/report:1","Visibility":"Private"}}}"#;

/// The reason why the configuration of jobs is rejected.
#[derive(Debug, thiserror::Error)]
pub enum JobsConfigError {
    /// The text is not JSON of the expected shape.
    #[error("it must look like {EXAMPLE}: {}", describe_json_error(.0))]
    Json(serde_json::Error),
    /// This job name is invalid.
    #[error("{0:?} is not a valid job name: use 3 to 30 letters, digits, '_' and '-'")]
    Name(String),
    /// Two jobs have this name, ignoring case.
    #[error("there is more than one job {0:?}")]
    Duplicate(String),
    /// The named field holds an unknown visibility.
    #[error("{0}: found {found}; allowed: Public or Private", found = quoted(.1))]
    Visibility(String, String),
    /// The named field holds a concurrency limit that is out of range.
    #[error("{0}: found {1}; allowed: 1 to {CONCURRENCY_MAX}")]
    Concurrency(String, u32),
    /// The named job keeps its finished runs for too long.
    #[error("{0}.TtlSecondsAfterFinished: found {1}; allowed: 0 to {TTL_SECONDS_MAX}")]
    Ttl(String, u32),
    /// A schedule belongs to this undefined job.
    #[error("Schedules: there is no job {0:?}")]
    UnknownJob(String),
    /// A schedule of the named job has an invalid cron expression.
    #[error("Schedules.{0}: {1}")]
    Cron(String, CronError),
}

/// The reason why an entry of `SlimFaas/Schedules` is skipped.
#[derive(Debug, thiserror::Error)]
enum JobScheduleError {
    #[error("{}", describe_json_error(.0))]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Cron(#[from] CronError),
}

/// Parses the configuration, and returns it with warnings about ignored fields.
///
/// # Errors
///
/// Describes the first syntax error, invalid job name, invalid value or invalid schedule.
pub fn parse(text: &str) -> Result<(JobsConfiguration, Vec<Problem>), JobsConfigError> {
    let document: JobsDocument = serde_json::from_str(text).map_err(JobsConfigError::Json)?;
    let root_path = "";
    let mut warnings = unknown_fields(root_path, &document.unknown, &DOCUMENT_FIELDS);

    let mut defaults = document.legacy_defaults()?;

    // Jobs may be defined in either of two sections.
    let definitions = document.jobs.into_iter().chain(document.configurations);
    let mut entries = by_lower_case_name(definitions)?;

    // The entry `Default` is not a job, but supplies the defaults of all jobs.
    if let Some(entry) = entries.remove(DEFAULT_JOB) {
        defaults = entry.into_spec(DEFAULT_JOB, defaults, &mut warnings)?;
    }

    let mut specs = BTreeMap::new();
    for (name, entry) in entries {
        let spec = entry.into_spec(&name, defaults.clone(), &mut warnings)?;
        specs.insert(name, spec);
    }
    for (name, schedules) in document.schedules {
        add_schedules(&mut specs, name, schedules)?;
    }

    let jobs = specs
        .into_iter()
        .map(|(name, spec)| (name, Arc::new(spec)))
        .collect();
    // With dynamic jobs, any undefined name runs with the defaults.
    let dynamic = if document.allow_dynamic_job {
        // Each job has its own queue of callbacks, and callers can invent any number of these jobs.
        defaults.callback_urls.clear();
        Some(Arc::new(defaults))
    } else {
        None
    };
    Ok((JobsConfiguration { jobs, dynamic }, warnings))
}

fn by_lower_case_name(
    entries: impl Iterator<Item = (String, ConfiguredJob)>,
) -> Result<BTreeMap<String, ConfiguredJob>, JobsConfigError> {
    let mut by_name = BTreeMap::new();
    for (name, entry) in entries {
        let lower = name.to_ascii_lowercase();
        if !is_name(&lower) {
            return Err(JobsConfigError::Name(name));
        }
        if by_name.contains_key(&lower) {
            return Err(JobsConfigError::Duplicate(name));
        }
        by_name.insert(lower, entry);
    }
    Ok(by_name)
}

fn add_schedules(
    specs: &mut BTreeMap<String, JobSpec>,
    name: String,
    requests: Vec<ScheduleRequest>,
) -> Result<(), JobsConfigError> {
    let lower = name.to_ascii_lowercase();
    let Some(spec) = specs.get_mut(&lower) else {
        return Err(JobsConfigError::UnknownJob(name));
    };

    for request in requests {
        if let Err(error) = parse_cron(&request) {
            return Err(JobsConfigError::Cron(name, error));
        }
        spec.schedules.push(configured(&lower, request));
    }
    Ok(())
}

impl JobsDocument {
    /// Returns the defaults that the legacy format has at the top of the document.
    fn legacy_defaults(&self) -> Result<JobSpec, JobsConfigError> {
        let mut defaults = JobSpec::default();
        if let Some(limit) = self.default_number_parallel_request {
            defaults.concurrency = checked_concurrency("DefaultNumberParallelRequest", limit)?;
        }
        if let Some(text) = &self.default_visibility {
            defaults.visibility = parse_visibility("DefaultVisibility", text)?;
        }
        Ok(defaults)
    }
}

impl ConfiguredJob {
    /// Validates the entry, and fills its absent fields from `defaults`.
    fn into_spec(
        self,
        name: &str,
        defaults: JobSpec,
        warnings: &mut Vec<Problem>,
    ) -> Result<JobSpec, JobsConfigError> {
        warnings.extend(unknown_fields(name, &self.unknown, &ENTRY_FIELDS));

        // `NumberParallelRequest` is the legacy name of `NumberParallelJob`.
        let concurrency = match self.number_parallel_job.or(self.number_parallel_request) {
            Some(limit) => checked_concurrency(&format!("{name}.NumberParallelJob"), limit)?,
            None => defaults.concurrency,
        };
        let ttl_seconds = match self.ttl_seconds_after_finished {
            Some(seconds) if seconds <= TTL_SECONDS_MAX => seconds,
            Some(seconds) => return Err(JobsConfigError::Ttl(name.to_owned(), seconds)),
            None => defaults.ttl_seconds,
        };
        let visibility = match &self.visibility {
            Some(text) => parse_visibility(&format!("{name}.Visibility"), text)?,
            None => defaults.visibility,
        };

        // An invalid name is only a warning, since skipping it allows callers less, not more.
        let listed_names = self
            .environments_whitelist
            .unwrap_or(defaults.environments_whitelist);
        let (environments_whitelist, invalid_names) = split_variables(&listed_names);
        for variable in invalid_names {
            let reason = invalid_variable_message(&variable);
            let message = format!("{name}.EnvironmentsWhitelist: {reason}");
            warnings.push(Problem::new(KEY, message));
        }

        let callback_urls = match &self.callback_urls {
            Some(listed) => callback_prefixes(KEY, listed, warnings),
            None => defaults.callback_urls,
        };

        Ok(JobSpec {
            image: self.image.unwrap_or(defaults.image),
            images_whitelist: self.images_whitelist.unwrap_or(defaults.images_whitelist),
            resources: self.resources.unwrap_or(defaults.resources),
            depends_on: self.depends_on.unwrap_or(defaults.depends_on),
            environments: self.environments.unwrap_or(defaults.environments),
            environments_whitelist,
            callback_urls,
            // The command is the image's entry point, which the configuration does not show.
            argument_risk: None,
            backoff_limit: self.backoff_limit.unwrap_or(defaults.backoff_limit),
            visibility,
            concurrency,
            ttl_seconds,
            restart_policy: self.restart_policy.unwrap_or(defaults.restart_policy),
            // Schedules have their own section of the document, and are added later.
            schedules: Vec::new(),
        })
    }
}

/// Parses callback prefixes. A problem does not quote its entry, since a URL may contain a secret.
fn callback_prefixes(
    key: &str,
    listed: &[String],
    problems: &mut Vec<Problem>,
) -> Vec<CallbackUrl> {
    let prefixes: Vec<_> = listed
        .iter()
        .filter_map(|entry| CallbackUrl::parse_prefix(entry))
        .collect();
    if prefixes.len() < listed.len() {
        let message = format!(
            "a callback URL is skipped; allowed: {}",
            CallbackUrl::PREFIX_SYNTAX
        );
        problems.push(Problem::new(key, message));
    }
    prefixes
}

/// Returns the valid variable names, and the invalid ones, which may be meant as patterns.
fn split_variables(names: &[String]) -> (Vec<String>, Vec<String>) {
    names
        .iter()
        .map(|name| name.trim().to_owned())
        .partition(|name| is_variable(name))
}

fn is_variable(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.'))
}

fn invalid_variable_message(name: &str) -> String {
    let found = quoted(name);
    format!("found {found}; allowed: whole names of variables; the entry is skipped")
}

/// Returns whether this is a valid job name, in lower case.
pub fn is_name(name: &str) -> bool {
    (3..=30).contains(&name.len())
        && name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-'))
}

fn parse_visibility(field: &str, text: &str) -> Result<Visibility, JobsConfigError> {
    text.trim()
        .parse()
        .map_err(|_unknown| JobsConfigError::Visibility(field.to_owned(), text.to_owned()))
}

fn checked_concurrency(field: &str, limit: u32) -> Result<u32, JobsConfigError> {
    if !(1..=CONCURRENCY_MAX).contains(&limit) {
        return Err(JobsConfigError::Concurrency(field.to_owned(), limit));
    }
    Ok(limit)
}

fn parse_cron(request: &ScheduleRequest) -> Result<Cron, CronError> {
    Cron::parse(&request.schedule, request.time_zone.as_deref())
}

/// Returns a schedule of a job's definition.
pub fn configured(job: &str, request: ScheduleRequest) -> ConfiguredSchedule {
    ConfiguredSchedule {
        id: schedule_id(job, &request),
        request,
    }
}

/// Derives the id of a configured schedule from its owner and content, so that it does not change
/// at a restart. `owner` must include the namespace, unless that is the gateway's own.
pub fn schedule_id(owner: &str, content: &impl serde::Serialize) -> [u8; 16] {
    let text =
        serde_json::to_string(content).expect("our own types have string keys and finite numbers");

    // The first half depends only on the owner, so no choice of content takes another owner's id.
    let mut id = [0; 16];
    id[..8].copy_from_slice(&stable_hash(&[owner.as_bytes()]).to_be_bytes());
    id[8..].copy_from_slice(&stable_hash(&[text.as_bytes()]).to_be_bytes());

    // UUID version 8, so that it differs from ids of queued requests.
    id[6] = id[6] & 0x0f | 0x80;
    id[8] = id[8] & 0x3f | 0x80;
    id
}

fn unknown_fields(
    path: &str,
    unknown: &BTreeMap<String, Value>,
    expected: &[&str],
) -> Vec<Problem> {
    let dot = if path.is_empty() { "" } else { "." };
    unknown
        .keys()
        .map(|name| {
            let hint = suggest::did_you_mean(name, expected.iter().copied());
            let message = format!("{path}{dot}{name}: unknown field, ignored{hint}");
            Problem::new(KEY, message)
        })
        .collect()
}

/// Returns whether the object with these annotations is a job.
pub fn is_job(annotations: &BTreeMap<String, String>) -> bool {
    annotations
        .get(JOB)
        .is_some_and(|text| text.trim().eq_ignore_ascii_case("true"))
}

/// Applies the annotations of the job `name` to its spec. Invalid and oversized values change
/// nothing, and are returned as problems. The name is the owner in [`schedule_id`].
pub fn annotate(
    name: &str,
    spec: &mut JobSpec,
    annotations: &BTreeMap<String, String>,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    let texts = within_limit(annotations, |key| ANNOTATIONS.contains(&key));

    for key in ANNOTATIONS {
        let Some(text) = texts.get(key) else {
            continue;
        };
        if text == OVERSIZED || entries(text).count() > PARTS_MAX {
            let allowed = format!("{PARTS_MAX} comma-separated parts");
            problems.push(invalid(key, text, &allowed, "the default"));
            continue;
        }

        match key {
            WHITELIST => spec.images_whitelist = list(text),
            ENVIRONMENTS_WHITELIST => read_environments_whitelist(spec, text, &mut problems),
            CALLBACK_URLS => {
                spec.callback_urls = callback_prefixes(key, &list(text), &mut problems)
            }
            VISIBILITY => read_visibility(spec, text, &mut problems),
            CONCURRENCY => read_concurrency(spec, text, &mut problems),
            DEPENDS_ON => read_depends_on(spec, text, &mut problems),
            SCHEDULES => read_schedules(name, spec, text, &mut problems),
            _ => {}
        }
    }

    problems
}

fn read_environments_whitelist(spec: &mut JobSpec, text: &str, problems: &mut Vec<Problem>) {
    let (valid, invalid) = split_variables(&list(text));
    spec.environments_whitelist = valid;

    for variable in invalid {
        let message = invalid_variable_message(&variable);
        problems.push(Problem::new(ENVIRONMENTS_WHITELIST, message));
    }
}

fn read_visibility(spec: &mut JobSpec, text: &str, problems: &mut Vec<Problem>) {
    if let Ok(visibility) = text.trim().parse() {
        spec.visibility = visibility;
    } else {
        let fallback = spec.visibility.as_str();
        problems.push(invalid(VISIBILITY, text, "Public or Private", fallback));
    }
}

fn read_concurrency(spec: &mut JobSpec, text: &str, problems: &mut Vec<Problem>) {
    if let Ok(limit @ 1..=CONCURRENCY_MAX) = text.trim().parse() {
        spec.concurrency = limit;
    } else {
        let allowed = format!("a whole number from 1 to {CONCURRENCY_MAX}");
        let fallback = spec.concurrency.to_string();
        problems.push(invalid(CONCURRENCY, text, &allowed, &fallback));
    }
}

fn read_depends_on(spec: &mut JobSpec, text: &str, problems: &mut Vec<Problem>) {
    match names(text) {
        Ok(names) => spec.depends_on = names,
        Err(_) => problems.push(invalid(DEPENDS_ON, text, NAMES_SYNTAX, "none")),
    }
}

fn read_schedules(name: &str, spec: &mut JobSpec, text: &str, problems: &mut Vec<Problem>) {
    let entries: Vec<Value> = match serde_json::from_str(text) {
        Ok(entries) => entries,
        Err(error) => {
            let found = describe_document(text, &error);
            let allowed = r#"a JSON array such as [{"Schedule":"0 4 * * *"}]"#;
            let message = invalid_message(&found, allowed, "none");
            problems.push(Problem::new(SCHEDULES, message));
            return;
        }
    };

    for (entry, number) in entries.into_iter().zip(1..) {
        match parse_schedule(&entry) {
            Ok(request) => spec.schedules.push(configured(name, request)),
            Err(error) => {
                let message = format!("entry {number} is skipped: {error}");
                problems.push(Problem::new(SCHEDULES, message));
            }
        }
    }
}

fn parse_schedule(entry: &Value) -> Result<ScheduleRequest, JobScheduleError> {
    let request = ScheduleRequest::deserialize(entry)?;
    parse_cron(&request)?;
    Ok(request)
}

fn list(text: &str) -> Vec<String> {
    entries(text).map(str::to_owned).collect()
}

fn invalid(key: &str, found: &str, allowed: &str, fallback: &str) -> Problem {
    Problem::new(key, invalid_message(&quoted(found), allowed, fallback))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_current_format() {
        let text = r#"{
            "Configurations": {"Fibonacci": {
                "Image": "fib:1", "ImagesWhitelist": ["fib:*"], "DependsOn": ["fibonacci1"],
                "Resources": {"Requests": {"cpu": "400m"}, "Limits": null},
                "Environments": [{"Name": "K", "Value": "v"}], "EnvironmentsWhitelist": ["MONTH"],
                "BackoffLimit": 2, "Visibility": "public", "NumberParallelJob": 3,
                "TtlSecondsAfterFinished": 5, "RestartPolicy": "OnFailure", "Imagee": 1}},
            "Schedules": {"fibonacci": [
                {"Schedule": "0 0 * * *", "Args": ["42"], "TimeZone": "Europe/Paris"}]}}"#;

        let (configuration, warnings) = parse(text).unwrap();

        let job = &configuration.jobs["fibonacci"];
        assert_eq!(job.image, "fib:1");
        assert_eq!(job.concurrency, 3);
        assert_eq!(job.backoff_limit, 2);
        assert_eq!(job.ttl_seconds, 5);
        assert_eq!(job.visibility, Visibility::Public);
        assert_eq!(job.restart_policy, RestartPolicy::OnFailure);
        assert_eq!(job.resources.requests["cpu"], "400m");
        assert_eq!(job.environments_whitelist, ["MONTH"]);
        assert_eq!(configuration.dynamic, None);

        let schedule = &job.schedules[0].request;
        assert_eq!(schedule.time_zone.as_deref(), Some("Europe/Paris"));
        assert_eq!(schedule.run.args, Some(vec!["42".to_owned()]));

        let warning = "fibonacci.Imagee: unknown field, ignored; did you mean Image?";
        assert_eq!(warnings, [Problem::new(KEY, warning)]);

        let (again, _) = parse(text).unwrap();
        assert_eq!(again, configuration, "also the schedule's id");
    }

    #[test]
    fn parses_the_legacy_format() {
        let text = r#"{"DefaultNumberParallelRequest": 2, "DefaultVisibility": "Private",
            "AllowDynamicJob": true,
            "Jobs": {"daisy": {"NumberParallelRequest": 1, "Visibility": "Public"}}}"#;

        let (configuration, warnings) = parse(text).unwrap();

        assert_eq!(warnings, []);
        let daisy = &configuration.jobs["daisy"];
        assert_eq!(daisy.concurrency, 1);
        assert_eq!(daisy.visibility, Visibility::Public);

        let dynamic = configuration.dynamic.unwrap();
        assert_eq!(dynamic.concurrency, 2);
        assert_eq!(dynamic.visibility, Visibility::Private);
    }

    #[test]
    fn reports_invalid_fields() {
        #[track_caller]
        fn check(text: &str, part: &str) {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(part), "{text}: {error}");
        }

        check("{", "it must look like");
        check(
            r#"{"Configurations": {"x": {}}}"#,
            "\"x\" is not a valid job name",
        );
        check(
            r#"{"Configurations": {"job": {}}, "Jobs": {"JOB": {}}}"#,
            "more than one job",
        );

        check(
            r#"{"Configurations": {"job": {"Visibility": "Secret"}}}"#,
            "job.Visibility: found \"Secret\"",
        );
        check(
            r#"{"Configurations": {"job": {"NumberParallelJob": 0}}}"#,
            "job.NumberParallelJob: found 0",
        );
        check(
            r#"{"Configurations": {"job": {"TtlSecondsAfterFinished": 604801}}}"#,
            "allowed: 0 to 604800",
        );

        check(
            r#"{"Jobs": {"job": {}}, "Schedules": {"job": [{"Schedule": "61 * * * *"}]}}"#,
            "Schedules.job: minute",
        );
        check(r#"{"Schedules": {"job": []}}"#, "there is no job \"job\"");
    }

    fn annotations(list: &[(&str, &str)]) -> BTreeMap<String, String> {
        list.iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn annotations_of_a_job() {
        let mut spec = JobSpec::default();
        let good = annotations(&[
            (JOB, "True"),
            (WHITELIST, "a:*, b"),
            (ENVIRONMENTS_WHITELIST, "MONTH, app.year"),
            (VISIBILITY, "Public"),
            (CONCURRENCY, "4"),
            (DEPENDS_ON, r#"["mysql"]"#),
            (SCHEDULES, r#"[{"Schedule": "* * * * *"}, 5]"#),
        ]);
        assert!(is_job(&good));
        assert!(!is_job(&annotations(&[(JOB, "no")])));

        let problems = annotate("job", &mut spec, &good);
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert_eq!(spec.concurrency, 4);
        assert_eq!(spec.visibility, Visibility::Public);
        assert_eq!(spec.schedules.len(), 1);
        assert_eq!(spec.images_whitelist, ["a:*", "b"]);
        assert_eq!(spec.depends_on, ["mysql"]);
        assert_eq!(spec.environments_whitelist, ["MONTH", "app.year"]);

        let mut listed = spec.clone();
        let problems = annotate(
            "job",
            &mut listed,
            &annotations(&[(ENVIRONMENTS_WHITELIST, "REPORT_*, MONTH")]),
        );
        assert_eq!(listed.environments_whitelist, ["MONTH"]);
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(
            problems[0]
                .message
                .starts_with("found \"REPORT_*\"; allowed: whole names"),
            "{problems:?}"
        );

        let wrong = annotations(&[
            (VISIBILITY, "x"),
            (CONCURRENCY, "0"),
            (DEPENDS_ON, "[1]"),
            (SCHEDULES, "{}"),
        ]);
        let mut kept = spec.clone();
        assert_eq!(annotate("job", &mut kept, &wrong).len(), 4);
        assert_eq!(kept, spec);
    }

    #[test]
    fn only_named_jobs_have_callback_urls_and_invalid_ones_are_skipped() {
        let text = r#"{"AllowDynamicJob": true, "Configurations": {"report": {},
            "Default": {"CallbackUrls": ["/function/notify", "https://user:secret@a.test"]}}}"#;

        let (configuration, warnings) = parse(text).unwrap();

        let notify = CallbackUrl::parse("/function/notify").unwrap();
        assert_eq!(configuration.jobs["report"].callback_urls, [notify]);
        assert!(configuration.dynamic.unwrap().callback_urls.is_empty());
        assert_eq!(warnings.len(), 1);
        assert!(!warnings[0].message.contains("secret"));
    }
}
