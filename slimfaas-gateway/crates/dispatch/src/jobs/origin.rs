//! The record of the request for a stored run or schedule, with which the job's current definition
//! authorizes it again before it starts. Pure.
//!
//! The record is the field `Origin` beside those of the stored spec. Other readers ignore it.

use serde::{Deserialize, Serialize};
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::job::{JobSpec, RunRequest, RunSpec};

use super::resolve::{Requester, RunRefusal, check_external_arguments, check_image, resolve};

/// The choices of a requester that a definition may stop allowing. The default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct RunOrigin {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_external: bool,
    /// The requester has chosen another image than the job's own.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_other_image: bool,
    /// The names of the variables that an external requester has set.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    variables: Vec<String>,
}

/// A spec or schedule as it is stored.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct WithOrigin<'a, T> {
    #[serde(flatten)]
    pub(super) spec: &'a T,
    pub(super) origin: RunOrigin,
}

impl RunOrigin {
    /// Describes a schedule, whose request is stored whole and resolved each time it fires.
    pub(super) fn of_schedule(requester: Requester) -> Self {
        Self {
            is_external: requester == Requester::Outside,
            ..Self::default()
        }
    }

    /// Describes a run that was resolved with the definition `job`.
    pub(super) fn of_run(job: &JobSpec, run: &RunSpec, requester: Requester) -> Self {
        let mut origin = Self::of_schedule(requester);
        origin.has_other_image = run.image != job.image;

        if origin.is_external {
            origin.variables = run
                .environments
                .iter()
                .filter(|variable| !job.environments.contains(variable))
                .map(|variable| variable.name.clone())
                .collect();
        }
        origin
    }

    /// Reads the origin of a stored spec. A configured schedule has none, and gets the default.
    pub(super) fn read(stored: &[u8]) -> Self {
        #[derive(Default, Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Envelope {
            origin: RunOrigin,
        }

        let envelope: Envelope = serde_json::from_slice(stored).unwrap_or_default();
        envelope.origin
    }

    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the requester, unless it may no longer use `job`.
    fn requester(&self, job: &JobSpec) -> Result<Requester, RunRefusal> {
        match job.visibility {
            _ if !self.is_external => Ok(Requester::Inside),
            Visibility::Public => Ok(Requester::Outside),
            Visibility::Private => Err(RunRefusal::Private),
        }
    }

    /// Resolves the request of a schedule by the current definition `job`.
    pub(super) fn resolve(
        &self,
        job: &JobSpec,
        request: &RunRequest,
    ) -> Result<(RunSpec, Requester), RunRefusal> {
        let requester = self.requester(job)?;

        let mut request = request.clone();
        if requester == Requester::Outside {
            // An external requester could only repeat the job's values, so they follow the job.
            request.image = None;
            request.resources = None;
            request.depends_on = None;
        }
        Ok((resolve(job, &request, requester)?, requester))
    }

    /// Checks that the current definition `job` still allows what the requester has chosen.
    pub(super) fn authorize(&self, job: &JobSpec, run: &RunSpec) -> Result<(), RunRefusal> {
        let requester = self.requester(job)?;
        if self.has_other_image {
            check_image(job, &run.image)?;
        }

        for name in &self.variables {
            if !job.environments_whitelist.contains(name) {
                return Err(RunRefusal::UnlistedVariable(name.clone()));
            }
        }

        match requester {
            Requester::Inside => Ok(()),
            Requester::Outside => check_external_arguments(job, run),
        }
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_model::job::ArgumentRisk;

    use super::*;

    /// Stores a run of a public job, applies `change` to the job, and authorizes the run again.
    #[track_caller]
    fn check(requester: Requester, body: &str, change: fn(&mut JobSpec), is_allowed: bool) {
        let mut job = JobSpec {
            image: "report:1".to_owned(),
            images_whitelist: vec!["tool:*".to_owned()],
            environments_whitelist: vec!["WORD".to_owned()],
            visibility: Visibility::Public,
            ..JobSpec::default()
        };
        let request: RunRequest = serde_json::from_str(body).unwrap();
        let spec = &resolve(&job, &request, requester).unwrap();
        let origin = RunOrigin::of_run(&job, spec, requester);
        let stored = serde_json::to_vec(&WithOrigin { spec, origin }).unwrap();

        change(&mut job);

        assert_eq!(&serde_json::from_slice::<RunSpec>(&stored).unwrap(), spec);
        let decision = RunOrigin::read(&stored).authorize(&job, spec);
        assert_eq!(decision.is_ok(), is_allowed, "{decision:?}");
    }

    #[test]
    fn an_external_schedule_follows_the_values_of_the_job_that_it_has_repeated() {
        let body = r#"{"Image": "report:1", "DependsOn": ["old"], "Args": ["a"],
            "Resources": {"Requests": {"cpu": "1m"}, "Limits": {"cpu": "1m"}}}"#;
        let request: RunRequest = serde_json::from_str(body).unwrap();
        let job = JobSpec {
            image: "report:2".to_owned(),
            depends_on: vec!["new".to_owned()],
            visibility: Visibility::Public,
            ..JobSpec::default()
        };

        let origin = RunOrigin::of_schedule(Requester::Outside);
        let (run, _) = origin.resolve(&job, &request).unwrap();

        assert_eq!(run.image, job.image);
        assert_eq!(run.resources, job.resources);
        assert_eq!(run.depends_on, job.depends_on);
        assert_eq!(run.args, request.args);
    }

    #[test]
    fn a_stored_run_needs_the_permissions_of_the_current_definition() {
        use Requester::{Inside, Outside};
        let variable = r#"{"Environments": [{"Name": "WORD", "Value": "a"}]}"#;
        let image = r#"{"Image": "tool:1"}"#;
        let arguments = r#"{"Args": ["a"]}"#;

        check(Outside, variable, |_| {}, true);
        check(
            Outside,
            "{}",
            |job| job.visibility = Visibility::Private,
            false,
        );
        check(
            Inside,
            "{}",
            |job| job.visibility = Visibility::Private,
            true,
        );
        check(Outside, "{}", |job| job.image = "report:2".to_owned(), true);
        check(Inside, image, |_| {}, true);
        check(Inside, image, |job| job.images_whitelist.clear(), false);
        check(
            Outside,
            variable,
            |job| job.environments_whitelist.clear(),
            false,
        );
        check(
            Inside,
            variable,
            |job| job.environments_whitelist.clear(),
            true,
        );
        check(
            Outside,
            arguments,
            |job| job.argument_risk = Some(ArgumentRisk::ReplacesArgs),
            false,
        );
    }

    #[test]
    fn a_trailing_option_rejects_only_external_arguments() {
        let add_option = |job: &mut JobSpec| {
            job.argument_risk = Some(ArgumentRisk::AwaitsCode("-c".to_owned()));
        };

        check(Requester::Outside, r#"{"Args": ["a"]}"#, |_| {}, true);
        check(Requester::Outside, r#"{"Args": ["a"]}"#, add_option, false);
        check(Requester::Outside, r#"{"Args": []}"#, add_option, true);
        check(Requester::Outside, "{}", add_option, true);
        check(Requester::Inside, r#"{"Args": ["a"]}"#, add_option, true);
    }

    #[test]
    fn only_an_internal_schedule_keeps_its_image_and_may_use_a_private_job() {
        let request: RunRequest = serde_json::from_str(r#"{"Image": "tool:1"}"#).unwrap();

        for (requester, visibility, expected) in [
            (Requester::Inside, Visibility::Public, Some("tool:1")),
            (Requester::Inside, Visibility::Private, Some("tool:1")),
            (Requester::Outside, Visibility::Public, Some("report:1")),
            (Requester::Outside, Visibility::Private, None),
        ] {
            let job = JobSpec {
                image: "report:1".to_owned(),
                images_whitelist: vec!["tool:*".to_owned()],
                visibility,
                ..JobSpec::default()
            };
            let origin = RunOrigin::of_schedule(requester);

            let image = origin
                .resolve(&job, &request)
                .ok()
                .map(|(run, _)| run.image);
            assert_eq!(image.as_deref(), expected, "{origin:?} {visibility:?}");
        }
    }
}
