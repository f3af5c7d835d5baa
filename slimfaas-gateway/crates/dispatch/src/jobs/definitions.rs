//! The defined jobs: those of the orchestrator, and those of the configuration. A job of the
//! orchestrator takes precedence.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_config::jobs::{CALLBACK_URLS, JobsConfiguration};
use slimfaas_model::access::callback::CallbackUrl;
use slimfaas_model::function::FunctionId;
use slimfaas_model::job::{DEFAULT_JOB, JobSpec};
use slimfaas_orchestrator::jobs::{DiscoveredJobs, JobDefinition};
use slimfaas_proxy::queued::{DeliveryDenied, JobRules};
use slimfaas_registry::listing::Listing;
use tokio::sync::watch;

/// Looks up job definitions in the orchestrator and in the configuration.
#[derive(Clone)]
pub struct Definitions {
    configured: Arc<JobsConfiguration>,
    discovered: watch::Receiver<Arc<DiscoveredJobs>>,
    namespace: Arc<str>,
}

impl Definitions {
    /// Combines both sources. Configured jobs belong to `namespace`, the gateway's own.
    pub fn new(
        configured: JobsConfiguration,
        discovered: watch::Receiver<Arc<DiscoveredJobs>>,
        namespace: &str,
    ) -> Self {
        Self {
            configured: Arc::new(configured),
            discovered,
            namespace: namespace.into(),
        }
    }

    /// Parses `name.namespace`, or a `name` in the caller's `home` namespace. The job need not exist.
    pub fn id(home: &str, name: &str) -> FunctionId {
        let (name, namespace) = name.split_once('.').unwrap_or((name, home));
        FunctionId::new(namespace, &name.to_ascii_lowercase())
    }

    /// Returns the definition of a job, falling back to the dynamic one in the gateway's namespace.
    pub fn find(&self, id: &FunctionId) -> Option<JobDefinition> {
        self.find_or(id, self.configured.dynamic.as_ref())
    }

    /// Like [`Self::find`], with `fallback` in place of the dynamic definition.
    fn find_or(&self, id: &FunctionId, fallback: Option<&Arc<JobSpec>>) -> Option<JobDefinition> {
        if let Some(job) = self.discovered.borrow().jobs.get(id) {
            return Some(job.clone());
        }
        if id.namespace != self.namespace || &*id.name == DEFAULT_JOB {
            return None;
        }

        let spec = self.configured.jobs.get(&*id.name).or(fallback)?;
        Some(JobDefinition {
            spec: Arc::clone(spec),
            problems: Vec::new(),
        })
    }

    /// All jobs except dynamic ones.
    pub fn all(&self) -> BTreeMap<FunctionId, JobDefinition> {
        let mut all = self.discovered.borrow().jobs.clone();
        for (name, spec) in &self.configured.jobs {
            let id = FunctionId::new(&self.namespace, name);
            all.entry(id).or_insert_with(|| JobDefinition {
                spec: Arc::clone(spec),
                problems: Vec::new(),
            });
        }
        all
    }

    /// Returns the namespaces in which a job that is not found does not exist.
    pub fn listing(&self) -> Listing {
        self.discovered.borrow().listing.clone()
    }

    /// Watches the jobs of the orchestrator.
    pub fn changes(&self) -> watch::Receiver<Arc<DiscoveredJobs>> {
        self.discovered.clone()
    }
}

impl JobRules for Definitions {
    fn authorize_callback(
        &self,
        job: &FunctionId,
        receiver: &str,
    ) -> Result<CallbackUrl, DeliveryDenied> {
        let was_listed = self.listing().covers(&job.namespace);
        // A dynamic job has no callbacks, so this one comes from a job that was defined.
        let JobDefinition { spec, problems } = match self.find_or(job, None) {
            Some(definition) => definition,
            None if was_listed => return Err(DeliveryDenied::SourceRemoved),
            None => return Err(DeliveryDenied::RulesUnknown),
        };

        let is_mistyped = problems.iter().any(|problem| problem.key == CALLBACK_URLS);
        match CallbackUrl::parse(receiver) {
            Some(url) if spec.callback_urls.iter().any(|prefix| url.is_below(prefix)) => Ok(url),
            _ if is_mistyped || !was_listed => Err(DeliveryDenied::RulesUnknown),
            _ => Err(DeliveryDenied::CallbackNotListed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovered_jobs_take_precedence_and_dynamic_jobs_are_in_the_own_namespace() {
        let spec = |parallel| {
            Arc::new(JobSpec {
                concurrency: parallel,
                ..JobSpec::default()
            })
        };
        let job = |parallel| JobDefinition {
            spec: spec(parallel),
            problems: Vec::new(),
        };
        let concurrency_of = |definitions: &Definitions, name: &str| {
            definitions
                .find(&Definitions::id("own", name))
                .map(|definition| definition.spec.concurrency)
        };
        let jobs = BTreeMap::from([
            (FunctionId::new("own", "both"), job(2)),
            (FunctionId::new("other", "far"), job(3)),
        ]);
        let discovered = watch::Sender::new(Arc::new(DiscoveredJobs {
            listing: Listing::COMPLETE,
            jobs,
        }));
        let named = BTreeMap::from([("both".to_owned(), spec(1)), ("file".to_owned(), spec(4))]);
        let fixed = JobsConfiguration {
            jobs: named,
            dynamic: None,
        };
        let definitions = Definitions::new(fixed.clone(), discovered.subscribe(), "own");
        let all = |definitions: &Definitions| {
            ["both", "FILE", "far", "far.other", "none", "default"]
                .map(|name| concurrency_of(definitions, name))
        };

        assert_eq!(
            all(&definitions),
            [Some(2), Some(4), None, Some(3), None, None]
        );
        let names: Vec<String> = definitions
            .all()
            .keys()
            .map(|id| id.name_from("own"))
            .collect();
        assert_eq!(names, ["far.other", "both", "file"]);

        let dynamic = JobsConfiguration {
            dynamic: Some(spec(9)),
            ..fixed
        };
        let definitions = Definitions::new(dynamic, discovered.subscribe(), "own");
        assert_eq!(
            all(&definitions),
            [Some(2), Some(4), Some(9), Some(3), Some(9), None]
        );
        assert_eq!(concurrency_of(&definitions, "none.other"), None);
    }

    #[test]
    fn a_stored_callback_follows_the_current_definition_of_its_job() {
        use DeliveryDenied::{CallbackNotListed, RulesUnknown, SourceRemoved};

        for (listing, listed, expected) in [
            (Listing::COMPLETE, Some("https://a.test/done"), None),
            (
                Listing::COMPLETE,
                Some("https://b.test"),
                Some(CallbackNotListed),
            ),
            (Listing::COMPLETE, Some("htps://a.test"), Some(RulesUnknown)),
            (Listing::COMPLETE, None, Some(SourceRemoved)),
            (Listing::Nothing, None, Some(RulesUnknown)),
        ] {
            let id = FunctionId::new("own", "report");
            let mut jobs = BTreeMap::new();
            if let Some(urls) = listed {
                let mut spec = JobSpec::default();
                let annotations = BTreeMap::from([(CALLBACK_URLS.to_owned(), urls.to_owned())]);
                let problems = slimfaas_config::jobs::annotate("report", &mut spec, &annotations);
                let spec = Arc::new(spec);
                jobs.insert(id.clone(), JobDefinition { spec, problems });
            }
            let (_, discovered) = watch::channel(Arc::new(DiscoveredJobs { listing, jobs }));
            let definitions = Definitions::new(JobsConfiguration::default(), discovered, "own");

            let decision = definitions.authorize_callback(&id, "https://a.test/done/7");
            assert_eq!(decision.err(), expected, "{listed:?}");
        }
    }

    #[test]
    fn the_dynamic_definition_does_not_replace_the_removed_source_of_a_callback() {
        let configured = JobsConfiguration {
            dynamic: Some(Arc::default()),
            ..JobsConfiguration::default()
        };
        let (_, discovered) = watch::channel(Arc::new(DiscoveredJobs {
            listing: Listing::COMPLETE,
            jobs: BTreeMap::new(),
        }));
        let definitions = Definitions::new(configured, discovered, "own");

        let id = FunctionId::new("own", "report");
        let decision = definitions.authorize_callback(&id, "https://a.test/done");

        assert_eq!(decision.err(), Some(DeliveryDenied::SourceRemoved));
    }
}
