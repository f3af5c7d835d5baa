//! Adds up the CPU and memory requests that each group saves over time.
//!
//! Every gateway counts the same savings, from its own start. Queries therefore take the maximum
//! rate of the gateways, and not their sum.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use slimfaas_model::resources::Resources;
use slimfaas_model::scaling::group::GroupId;
use slimfaas_platform::{clock, drain};

use crate::registry::Registry;

/// Maximum time between two samples, and so the largest error of one stop or start.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The savings of all current groups.
pub struct Savings {
    registry: Arc<Registry>,
    groups: Mutex<BTreeMap<GroupId, GroupSavings>>,
}

/// The savings of one group, up to its last sample.
#[derive(Clone)]
pub(crate) struct GroupSavings {
    pub(crate) cpu_core_seconds: f64,
    pub(crate) memory_byte_seconds: f64,
    sampled_at: clock::Instant,
    /// The requests that count as saved until the next sample.
    requests: Resources,
}

impl Savings {
    /// Creates totals that start at zero.
    pub fn new(registry: &Arc<Registry>) -> Arc<Self> {
        Arc::new(Self {
            registry: Arc::clone(registry),
            groups: Mutex::default(),
        })
    }

    /// Samples until `end`, so that a sleep between two scrapes counts too.
    pub fn run(self: Arc<Self>, mut end: drain::Watch) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                self.sample();
                tokio::select! {
                    biased;
                    () = end.signaled() => break,
                    () = clock::until(Some(clock::now() + SAMPLE_INTERVAL)) => {}
                }
            }
        })
    }

    /// Returns the totals up to this moment.
    pub(crate) fn totals(&self) -> BTreeMap<GroupId, GroupSavings> {
        self.sample();
        self.groups.lock().clone()
    }

    /// Adds the time since the last sample, and drops the groups that no longer exist.
    fn sample(&self) {
        let mut groups = self.groups.lock();
        let mut previous = std::mem::take(&mut *groups);
        let now = clock::now();

        for (id, members) in self.registry.view().groups() {
            let mut savings = previous.remove(&id).unwrap_or(GroupSavings {
                cpu_core_seconds: 0.0,
                memory_byte_seconds: 0.0,
                sampled_at: now,
                requests: Resources::default(),
            });

            let secs = now.duration_since(savings.sampled_at).as_secs_f64();
            savings.cpu_core_seconds += secs * savings.requests.cpu_millis as f64 / 1000.0;
            savings.memory_byte_seconds += secs * savings.requests.memory_bytes as f64;

            savings.sampled_at = now;
            savings.requests = members.iter().map(|member| member.saved_requests()).sum();
            groups.insert(id, savings);
        }
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_model::function::{FunctionId, WorkloadKind};
    use slimfaas_model::resources::FunctionResources;
    use slimfaas_model::scaling::workload::WorkloadState;
    use slimfaas_model::spec::FunctionSpec;

    use super::*;
    use crate::entry::FunctionReport;

    /// Stores a workload whose pod requests a quarter of a core and 1,000 bytes.
    fn put(registry: &Registry, group: Option<&str>, replicas_requested: u32) {
        let id = FunctionId::new("shop", "web");
        registry.put(FunctionReport {
            id: id.clone(),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::new(FunctionSpec {
                group: group.map(Into::into),
                ..FunctionSpec::default()
            }),
            problems: Arc::default(),
            image: None,
            replicas_requested,
            autoscaler: None,
            workload: WorkloadState::default(),
            pods: Vec::new(),
        });

        let resources = FunctionResources {
            per_replica: Resources {
                cpu_millis: 250,
                memory_bytes: 1000,
            },
            ..FunctionResources::default()
        };
        registry.set_resources(&id, resources);
    }

    #[tokio::test(start_paused = true)]
    async fn counts_a_sleep_between_scrapes_until_the_group_ends() {
        let registry = Registry::new("shop");
        let savings = Savings::new(&registry);
        let (_trigger, end) = drain::channel();
        let mut worker = Arc::clone(&savings).run(end);

        for (replicas, secs) in [(1, 62), (0, 100), (1, 60)] {
            put(&registry, Some("shop"), replicas);
            let running = tokio::time::timeout(Duration::from_secs(secs), &mut worker);
            assert!(running.await.is_err());
        }

        let (_, total) = savings.totals().pop_first().unwrap();
        assert_eq!(format!("{:.0}", total.cpu_core_seconds), "25");
        assert_eq!(format!("{:.0}", total.memory_byte_seconds), "100000");

        put(&registry, None, 0);
        assert!(savings.totals().is_empty());
    }
}
