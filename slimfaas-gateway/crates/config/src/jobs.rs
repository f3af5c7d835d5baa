//! Parses `SLIMFAAS_JOBS_CONFIGURATION`, in the current and the legacy format, and the annotations
//! of jobs. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::Value;
use slimfaas_model::cron::Cron;
use slimfaas_model::job::{
    ConfiguredSchedule, DEFAULT_JOB, ENVIRONMENTS_WHITELIST, EnvVar, JobSpec, Resources,
    RestartPolicy, ScheduleRequest,
};
use slimfaas_model::problem::Problem;
use slimfaas_model::visibility::Visibility;

use crate::suggest;
use crate::text::entries;
use crate::text::{OVERSIZED, invalid_message, quoted, within_limit};

/// The name of the variable.
pub(crate) const KEY: &str = "SLIMFAAS_JOBS_CONFIGURATION";

/// Marks a suspended CronJob, or a job of a local manifest.
pub const JOB: &str = "SlimFaas/Job";
const WHITELIST: &str = "SlimFaas/JobImagesWhitelist";
const VISIBILITY: &str = "SlimFaas/DefaultVisibility";
const CONCURRENCY: &str = "SlimFaas/NumberParallelJob";
/// The annotation that lists the workloads that must be ready before a run starts.
pub const DEPENDS_ON: &str = "SlimFaas/DependsOn";
pub(crate) const SCHEDULES: &str = "SlimFaas/Schedules";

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

const ENTRY_FIELDS: [&str; 12] = [
    "Image",
    "ImagesWhitelist",
    "Resources",
    "DependsOn",
    "Environments",
    "EnvironmentsWhitelist",
    "BackoffLimit",
    "Visibility",
    "NumberParallelJob",
    "NumberParallelRequest",
    "TtlSecondsAfterFinished",
    "RestartPolicy",
];

const EXAMPLE: &str =
    r#"{"Configurations":{"report":{"Image":"example/report:1","Visibility":"Private"}}}"#;

/// Parses the configuration, and returns it with warnings about ignored fields.
///
/// # Errors
///
/// Describes the first syntax error, invalid job name, invalid value or invalid schedule.
pub fn parse(text: &str) -> Result<(JobsConfiguration, Vec<Problem>), String> {
    let document: JobsDocument = serde_json::from_str(text)
        .map_err(|error| format!("it must look like {EXAMPLE}: {error}"))?;
    let mut warnings = unknown_fields("", &document.unknown, &DOCUMENT_FIELDS);
    let mut base = JobSpec::default();
    if let Some(concurrency) = document.default_number_parallel_request {
        base.concurrency = checked_concurrency("DefaultNumberParallelRequest", concurrency)?;
    }
    if let Some(text) = &document.default_visibility {
        base.visibility = visibility("DefaultVisibility", text)?;
    }
    let mut entries: BTreeMap<String, ConfiguredJob> = BTreeMap::new();
    for (name, entry) in document.jobs.into_iter().chain(document.configurations) {
        let lower = name.to_ascii_lowercase();
        if lower != DEFAULT_JOB && !is_name(&lower) {
            return Err(format!(
                "{name:?} is not a valid job name: use 3 to 30 letters, digits, '_' and '-'"
            ));
        }
        if entries.insert(lower, entry).is_some() {
            return Err(format!("there is more than one job {name:?}"));
        }
    }
    if let Some(entry) = entries.remove(DEFAULT_JOB) {
        base = entry.over(DEFAULT_JOB, &base, &mut warnings)?;
    }
    let mut jobs = BTreeMap::new();
    for (name, entry) in entries {
        let spec = entry.over(&name, &base, &mut warnings)?;
        jobs.insert(name, spec);
    }
    for (name, schedules) in document.schedules {
        let lower = name.to_ascii_lowercase();
        let job = jobs
            .get_mut(&lower)
            .ok_or_else(|| format!("Schedules: there is no job {name:?}"))?;
        for request in schedules {
            check_cron(&request).map_err(|error| format!("Schedules.{name}: {error}"))?;
            job.schedules.push(configured(&lower, request));
        }
    }
    let dynamic = document.allow_dynamic_job.then(|| Arc::new(base));
    let jobs = jobs
        .into_iter()
        .map(|(name, spec)| (name, Arc::new(spec)))
        .collect();
    Ok((JobsConfiguration { jobs, dynamic }, warnings))
}

impl ConfiguredJob {
    fn over(
        self,
        name: &str,
        base: &JobSpec,
        warnings: &mut Vec<Problem>,
    ) -> Result<JobSpec, String> {
        warnings.extend(unknown_fields(name, &self.unknown, &ENTRY_FIELDS));
        let field = |what: &str| format!("{name}.{what}");
        let concurrency = match self.number_parallel_job.or(self.number_parallel_request) {
            Some(concurrency) => checked_concurrency(&field("NumberParallelJob"), concurrency)?,
            None => base.concurrency,
        };
        let ttl_seconds = self.ttl_seconds_after_finished.unwrap_or(base.ttl_seconds);
        if ttl_seconds > TTL_SECONDS_MAX {
            return Err(format!(
                "{}: found {ttl_seconds}; allowed: 0 to {TTL_SECONDS_MAX}",
                field("TtlSecondsAfterFinished")
            ));
        }
        let environments_whitelist = match self.environments_whitelist {
            Some(names) => variables(names, |message| {
                warnings.push(Problem::new(
                    KEY,
                    format!("{}: {message}", field("EnvironmentsWhitelist")),
                ));
            }),
            None => base.environments_whitelist.clone(),
        };
        Ok(JobSpec {
            image: self.image.unwrap_or_else(|| base.image.clone()),
            images_whitelist: self
                .images_whitelist
                .unwrap_or_else(|| base.images_whitelist.clone()),
            resources: self.resources.unwrap_or_else(|| base.resources.clone()),
            depends_on: self.depends_on.unwrap_or_else(|| base.depends_on.clone()),
            environments: self
                .environments
                .unwrap_or_else(|| base.environments.clone()),
            environments_whitelist,
            // The image's entry point is unknown.
            last_option: None,
            backoff_limit: self.backoff_limit.unwrap_or(base.backoff_limit),
            visibility: match self.visibility {
                Some(text) => visibility(&field("Visibility"), &text)?,
                None => base.visibility,
            },
            concurrency,
            ttl_seconds,
            restart_policy: self.restart_policy.unwrap_or(base.restart_policy),
            schedules: Vec::new(),
        })
    }
}

/// Keeps the valid variable names. Others are reported, since they may be meant as patterns.
fn variables(names: Vec<String>, mut report: impl FnMut(String)) -> Vec<String> {
    let letters = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.');
    let is_variable = |name: &String| {
        let is_variable = !name.is_empty() && name.bytes().all(letters);
        if !is_variable {
            report(format!(
                "found {}; allowed: whole names of variables; the entry is skipped",
                quoted(name)
            ));
        }
        is_variable
    };
    names
        .into_iter()
        .map(|name| name.trim().to_owned())
        .filter(is_variable)
        .collect()
}

/// Returns whether this is a valid job name, in lower case.
pub fn is_name(name: &str) -> bool {
    let letters = |byte: u8| {
        byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'_' | b'-')
    };
    (3..=30).contains(&name.len()) && name.bytes().all(letters)
}

fn visibility(key: &str, text: &str) -> Result<Visibility, String> {
    match visibility_of(text) {
        Some(visibility) => Ok(visibility),
        None => Err(format!(
            "{key}: found {}; allowed: Public or Private",
            quoted(text)
        )),
    }
}

fn visibility_of(text: &str) -> Option<Visibility> {
    let all = [Visibility::Public, Visibility::Private];
    all.into_iter()
        .find(|visibility| visibility.as_str().eq_ignore_ascii_case(text.trim()))
}

fn checked_concurrency(key: &str, concurrency: u32) -> Result<u32, String> {
    if (1..=CONCURRENCY_MAX).contains(&concurrency) {
        Ok(concurrency)
    } else {
        Err(format!(
            "{key}: found {concurrency}; allowed: 1 to {CONCURRENCY_MAX}"
        ))
    }
}

fn check_cron(request: &ScheduleRequest) -> Result<(), String> {
    Cron::parse(&request.schedule, request.time_zone.as_deref())
        .map(drop)
        .map_err(|error| error.to_string())
}

/// Returns a schedule of a job's definition.
pub fn configured(job: &str, request: ScheduleRequest) -> ConfiguredSchedule {
    ConfiguredSchedule {
        id: schedule_id(job, &request),
        request,
    }
}

/// Derives the id of a configured schedule from its owner and content, so that it does not change
/// at a restart.
pub fn schedule_id(owner: &str, content: &impl serde::Serialize) -> [u8; 16] {
    let text =
        serde_json::to_string(content).expect("our own types have string keys and finite numbers");
    // FNV-1a with 128 bits. Collisions could only affect schedules of the same owner.
    let mut hash: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    for byte in owner.bytes().chain([0]).chain(text.bytes()) {
        hash = (hash ^ u128::from(byte)).wrapping_mul(0x0000_0000_0100_0000_0000_0000_0000_013b);
    }
    let mut id = hash.to_be_bytes();
    // UUID version 8, so that it differs from ids of queued requests.
    id[6] = id[6] & 0x0f | 0x80;
    id[8] = id[8] & 0x3f | 0x80;
    id
}

fn unknown_fields(path: &str, unknown: &BTreeMap<String, Value>, known: &[&str]) -> Vec<Problem> {
    let dot = if path.is_empty() { "" } else { "." };
    let problem = |name: &String| {
        let hint = suggest::did_you_mean(name, known.iter().copied());
        Problem::new(
            KEY,
            format!("{path}{dot}{name}: unknown field, ignored{hint}"),
        )
    };
    unknown.keys().map(problem).collect()
}

/// Returns whether the object with these annotations is a job.
pub fn is_job(annotations: &BTreeMap<String, String>) -> bool {
    annotations
        .get(JOB)
        .is_some_and(|text| text.trim().eq_ignore_ascii_case("true"))
}

/// Applies a job's annotations to its spec. Invalid values change nothing.
pub fn annotate(
    name: &str,
    spec: &mut JobSpec,
    annotations: &BTreeMap<String, String>,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    let known = [
        WHITELIST,
        ENVIRONMENTS_WHITELIST,
        VISIBILITY,
        CONCURRENCY,
        DEPENDS_ON,
        SCHEDULES,
    ];
    let mut annotations = within_limit(annotations, |key| known.contains(&key));
    annotations.retain(|key, text| {
        let fits = text != OVERSIZED && entries(text).count() <= PARTS_MAX;
        if !fits {
            problems.push(bad(
                key,
                text,
                &format!("{PARTS_MAX} comma-separated parts"),
                "the default",
            ));
        }
        fits
    });
    if let Some(text) = annotations.get(WHITELIST) {
        spec.images_whitelist = list(text);
    }
    if let Some(text) = annotations.get(ENVIRONMENTS_WHITELIST) {
        let report = |message| problems.push(Problem::new(ENVIRONMENTS_WHITELIST, message));
        spec.environments_whitelist = variables(list(text), report);
    }
    if let Some(text) = annotations.get(VISIBILITY) {
        match visibility_of(text) {
            Some(visibility) => spec.visibility = visibility,
            None => problems.push(bad(
                VISIBILITY,
                text,
                "Public or Private",
                spec.visibility.as_str(),
            )),
        }
    }
    if let Some(text) = annotations.get(CONCURRENCY) {
        match text
            .trim()
            .parse()
            .ok()
            .filter(|number| (1..=CONCURRENCY_MAX).contains(number))
        {
            Some(number) => spec.concurrency = number,
            None => problems.push(bad(
                CONCURRENCY,
                text,
                &format!("a whole number from 1 to {CONCURRENCY_MAX}"),
                &spec.concurrency.to_string(),
            )),
        }
    }
    if let Some(text) = annotations.get(DEPENDS_ON) {
        let names = if text.trim_start().starts_with('[') {
            serde_json::from_str(text).ok()
        } else {
            Some(list(text))
        };
        match names {
            Some(names) => spec.depends_on = names,
            None => problems.push(bad(
                DEPENDS_ON,
                text,
                "comma-separated names, or a JSON array of names",
                "none",
            )),
        }
    }
    if let Some(text) = annotations.get(SCHEDULES) {
        read_schedules(name, spec, text, &mut problems);
    }
    problems
}

fn read_schedules(name: &str, spec: &mut JobSpec, text: &str, problems: &mut Vec<Problem>) {
    let entries: Vec<Value> = match serde_json::from_str(text) {
        Ok(entries) => entries,
        Err(error) => {
            let found = format!("{text} ({error})");
            problems.push(bad(
                SCHEDULES,
                &found,
                r#"a JSON array such as [{"Schedule":"0 4 * * *"}]"#,
                "none",
            ));
            return;
        }
    };
    for entry in entries {
        let request = serde_json::from_value::<ScheduleRequest>(entry.clone())
            .map_err(|error| error.to_string());
        match request.and_then(|request| check_cron(&request).map(|()| request)) {
            Ok(request) => spec.schedules.push(configured(name, request)),
            Err(error) => {
                let message = format!(
                    "found {} ({error}); the entry is skipped",
                    quoted(&entry.to_string())
                );
                problems.push(Problem::new(SCHEDULES, message));
            }
        }
    }
}

fn list(text: &str) -> Vec<String> {
    entries(text).map(str::to_owned).collect()
}

fn bad(key: &str, found: &str, allowed: &str, used: &str) -> Problem {
    Problem::new(key, invalid_message(&quoted(found), allowed, used))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_current_format() {
        let text = r#"{"Configurations": {"Fibonacci": {"Image": "fib:1", "ImagesWhitelist": ["fib:*"],
            "Resources": {"Requests": {"cpu": "400m"}, "Limits": null}, "DependsOn": ["fibonacci1"],
            "Environments": [{"Name": "K", "Value": "v"}], "EnvironmentsWhitelist": ["MONTH"], "BackoffLimit": 2, "Visibility": "public",
            "NumberParallelJob": 3, "TtlSecondsAfterFinished": 5, "RestartPolicy": "OnFailure", "Imagee": 1}},
            "Schedules": {"fibonacci": [{"Schedule": "0 0 * * *", "Args": ["42"], "TimeZone": "Europe/Paris"}]}}"#;
        let (configuration, warnings) = parse(text).unwrap();
        let job = &configuration.jobs["fibonacci"];
        assert_eq!(
            (
                job.image.as_str(),
                job.concurrency,
                job.backoff_limit,
                job.ttl_seconds
            ),
            ("fib:1", 3, 2, 5)
        );
        assert_eq!(
            (job.visibility, job.restart_policy),
            (Visibility::Public, RestartPolicy::OnFailure)
        );
        assert_eq!(job.resources.requests["cpu"], "400m");
        assert_eq!(job.environments_whitelist, ["MONTH"]);
        assert_eq!(
            job.schedules[0].request.time_zone.as_deref(),
            Some("Europe/Paris")
        );
        assert_eq!(
            job.schedules[0].request.run.args.as_deref(),
            Some(&["42".to_owned()][..])
        );
        assert_eq!(configuration.dynamic, None);
        let warned: Vec<String> = warnings
            .iter()
            .map(|warning| warning.message.clone())
            .collect();
        assert_eq!(
            warned,
            ["fibonacci.Imagee: unknown field, ignored; did you mean Image?"]
        );
        let again = parse(text).unwrap().0;
        assert_eq!(again, configuration, "also the schedule's id");
    }

    #[test]
    fn parses_the_legacy_format() {
        let text = r#"{"DefaultNumberParallelRequest": 2, "DefaultVisibility": "Private", "AllowDynamicJob": true,
            "Jobs": {"daisy": {"NumberParallelRequest": 1, "Visibility": "Public"}}}"#;
        let (configuration, warnings) = parse(text).unwrap();
        assert_eq!(warnings, []);
        let daisy = &configuration.jobs["daisy"];
        assert_eq!(
            (daisy.concurrency, daisy.visibility),
            (1, Visibility::Public)
        );
        let dynamic = configuration.dynamic.unwrap();
        assert_eq!(
            (dynamic.concurrency, dynamic.visibility),
            (2, Visibility::Private)
        );
    }

    #[test]
    fn reports_invalid_fields() {
        let check = |text: &str, part: &str| {
            let error = parse(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        };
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

    #[test]
    fn annotations_of_a_job() {
        let annotations = |list: &[(&str, &str)]| -> BTreeMap<String, String> {
            list.iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect()
        };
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
        assert!(is_job(&good) && !is_job(&annotations(&[(JOB, "no")])));
        let problems = annotate("job", &mut spec, &good);
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert_eq!(
            (spec.concurrency, spec.visibility, spec.schedules.len()),
            (4, Visibility::Public, 1)
        );
        assert_eq!(
            (spec.images_whitelist.as_slice(), spec.depends_on.as_slice()),
            (
                &["a:*".to_owned(), "b".to_owned()][..],
                &["mysql".to_owned()][..]
            )
        );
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
}
