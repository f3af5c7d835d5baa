//! Advances all parts of a simulation from one event to the next, and injects faults.

use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, SecondsFormat};
use serde_json::{Value, json};
use slimfaas_api_server_model::ObjectKey;
use slimfaas_config::Config;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_registry::waits::WorkloadWait;
use slimfaas_registry::wake::Wake;
use tokio::task::JoinSet;

use crate::application::{self, GROUP_ANNOTATION, NAMESPACE, NAMESPACE_LABEL, name_of};
use crate::calendar::ClockChange;
use crate::callers::{BusyPod, GroupCallers, RunningGateways};
use crate::cluster::kubelet::is_ready;
use crate::cluster::{ClusterClient, SimulatedCluster};
use crate::gateway::{self, GatewayProcess};
use crate::invariants::explained::{GroundTruth, ViewReader};
use crate::invariants::{Checked, busy, consent, in_use, missed_runs, overlap, violated};
use crate::link::ApiLink;
use crate::oracle::SleepOracle;
use crate::owner::ApplicationOwner;
use crate::planted::{self, SleepBug};
use crate::situation::GroupSituation;
use crate::timeline::{Millis, PendingEvents, Timeline};

/// The longest step. The gateways' timers may be this late, which spares most of their polls.
const STEP_MAX: Millis = 500;
/// The step while nothing is expected to happen. The leader still renews its Lease in time.
const FAST_STEP: Millis = 10_000;
/// The shortest step. In this time, the gateways run until all their tasks wait.
const STEP_MIN: Millis = 3;
/// The wall clock at the start, in Unix seconds.
const EPOCH: i64 = 1_800_000_000;

/// An event from outside.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Disturbance {
    Call,
    Work,
    Change,
    StaleWatch,
    FlakyRequests,
    LeaderCrash,
}

/// A way to end the group's sleep for good.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Removal {
    GroupAnnotation,
    NamespaceLabel,
    Uninstall,
    /// An uninstallation after the loss of all gateways.
    UninstallWithoutGateways,
}

pub(crate) struct SleepWorld {
    pub(crate) time: Timeline,
    pub(crate) cluster: SimulatedCluster,
    pub(crate) owner: ApplicationOwner,
    pub(crate) callers: GroupCallers,
    pub(crate) oracle: SleepOracle,
    pub(crate) views: ViewReader,
    pub(crate) disturbances: PendingEvents<Disturbance>,
    pub(crate) clock_change: Option<ClockChange>,
    bug: Option<SleepBug>,
    origin: Instant,
    step_max: Millis,
    config: Arc<Config>,
    pub(crate) gateways: RunningGateways,
    /// The link of each gateway. The uninstaller shares the first.
    links: Vec<ApiLink>,
    starts: PendingEvents<usize>,
    uninstaller: JoinSet<()>,
}

impl SleepWorld {
    pub(crate) fn new(seed: u64, bug: Option<SleepBug>) -> Self {
        let origin = clock::now();
        let clock_change = ClockChange::of_seed(seed);
        let start = match clock_change {
            Some(change) => change.start_of_run(),
            None => DateTime::from_timestamp(EPOCH, 0).expect("a valid time"),
        };
        clock::simulate_utc(origin, start);

        let mut time = Timeline::new(seed);
        let gateways = time.one_of(&[1, 1, 1, 2]);

        let mut cluster = SimulatedCluster::new();
        cluster.api.now = timestamp();
        gateway::install(&mut cluster.api, gateways);
        application::create_fixed_objects(&mut cluster.api);
        let has_operators = seed.is_multiple_of(4);
        let situation = GroupSituation::of_seed(seed);
        let owner = ApplicationOwner::install(&mut cluster, has_operators, situation, &mut time);
        if bug == Some(SleepBug::ForgedConsent) {
            planted::forge_consent(&mut cluster.api);
        }

        let mut starts = PendingEvents::new();
        for ordinal in 0..gateways {
            starts.add(time.after(0..=4_000), ordinal);
        }

        Self {
            time,
            cluster,
            oracle: SleepOracle::new(owner.tool),
            owner,
            callers: GroupCallers::new(bug),
            views: ViewReader::new(bug),
            disturbances: PendingEvents::new(),
            clock_change,
            bug,
            origin,
            step_max: STEP_MAX,
            config: Arc::new(gateway::config(has_operators)),
            gateways: RunningGateways::new(),
            links: (0..gateways).map(|_| ApiLink::new(bug)).collect(),
            starts,
            uninstaller: JoinSet::new(),
        }
    }

    /// Advances to the next event, and checks the invariants that hold at all times.
    pub(crate) async fn step(&mut self) -> Checked {
        self.advance_clock().await;

        while let Some(disturbance) = self.disturbances.pop_due(self.time.now) {
            self.disturb(disturbance);
        }
        self.supervise_processes()?;
        self.callers
            .step(&self.cluster, &self.gateways, self.time.now);

        self.owner.step(&mut self.cluster, &mut self.time);
        for link in &mut self.links {
            link.deliver(&mut self.cluster, &mut self.time);
        }
        self.check_writes()?;
        for component in self.cluster.step(&mut self.time) {
            overlap::check(component, &self.cluster, &self.oracle, &mut self.time)?;
        }

        tokio::time::sleep(Duration::from_millis(STEP_MIN)).await;
        for link in &mut self.links {
            link.accept_requests(&mut self.time);
            link.feed_watches(&self.cluster, &mut self.time);
        }

        let truth = GroundTruth {
            cluster: &self.cluster,
            owner: &self.owner,
            callers: &self.callers,
            oracle: &self.oracle,
        };
        self.views.step(&self.gateways, &truth, &mut self.time);
        Ok(())
    }

    pub(crate) async fn run_for(&mut self, duration: Millis) -> Checked {
        let end = self.time.now + duration;
        while self.time.now < end {
            self.step().await?;
        }
        Ok(())
    }

    /// Runs in long steps and without the owner, so that an hour is affordable.
    pub(crate) async fn fast_forward(&mut self, duration: Millis) -> Checked {
        self.owner.next_at = self.time.now + duration;
        self.step_max = FAST_STEP;
        let outcome = self.run_for(duration).await;
        self.step_max = STEP_MAX;
        outcome
    }

    async fn advance_clock(&mut self) {
        let former = self.time.now;
        let own = [
            self.cluster.next_at(),
            self.owner.next_at,
            self.disturbances.next_at(),
        ];
        let events = self.links.iter().map(ApiLink::next_at).chain(own);
        self.time.now = events
            .fold(former + self.step_max, Millis::min)
            .max(former + STEP_MIN);

        let instant = self.origin + Duration::from_millis(self.time.now);
        tokio::time::advance(instant - clock::now()).await;
        if former / 1_000 != self.time.now / 1_000 {
            self.cluster.api.now = timestamp();
        }
    }

    fn supervise_processes(&mut self) -> Checked {
        while let Some(ordinal) = self.starts.pop_due(self.time.now) {
            self.time.note(format_args!("gateway {ordinal} starts"));
            let process =
                GatewayProcess::start(&self.config, ordinal, &self.links[ordinal].client());
            self.gateways.insert(ordinal, process);
        }
        if self.gateways.values_mut().any(GatewayProcess::has_failed) {
            return violated("panic", "a worker of a gateway has ended".to_owned());
        }

        match self.uninstaller.try_join_next() {
            Some(Err(error)) => return violated("panic", error.to_string()),
            Some(Ok(())) => {
                self.time.note("the chart is deleted");
                self.stop_gateways();
            }
            None => {}
        }
        Ok(())
    }

    fn check_writes(&mut self) -> Checked {
        for stop in std::mem::take(&mut self.cluster.stops) {
            busy::check(&stop, &self.callers, &self.oracle, &mut self.time)?;
            in_use::check(&stop, &self.callers, &self.oracle, &mut self.time)?;
            self.oracle
                .observe_stop(&stop, &self.cluster, &mut self.time);
        }

        for write in std::mem::take(&mut self.cluster.writes) {
            if !self.oracle.is_stop_declared(write.component) {
                consent::check(&write, &self.owner)?;
            }
            missed_runs::check(&write, &self.oracle, &self.time)?;
            self.oracle
                .observe_write(&write, &self.cluster, &mut self.time);

            if let (Some(SleepBug::PrunedRecords), ClusterClient::Owner { .. }) =
                (self.bug, write.client)
            {
                self.remove_objects("configmaps", |_| true);
            }
        }
        Ok(())
    }

    pub(crate) fn call_until(&mut self, ends: Millis) {
        self.callers
            .call(ends, &self.cluster, &self.gateways, &mut self.time);
    }

    /// Keeps a call of a Job open, and tells all gateways of it, as the one that holds it would.
    pub(crate) fn call_as_job(&mut self, job: &str) {
        let wait = WorkloadWait {
            caller: FunctionId::new(NAMESPACE, job),
            target: FunctionId::new(NAMESPACE, application::Component::Web.name()),
            blocks_start: false,
        };
        for gateway in self.gateways.values() {
            let now = Tick::of(clock::now());
            gateway.registry.record_wait(&wait, now);
            if let Some(web) = gateway.web().filter(|web| web.live.decision().is_off()) {
                gateway.wake.wake(&web, now);
            }
        }

        if self.callers.in_use_since().is_none() {
            self.call_until(Millis::MAX);
        }
    }

    /// Asks one of the gateways to hold the group awake.
    pub(crate) fn hold_for(&mut self, duration: Millis) {
        self.time.note(format_args!("hold for {duration}"));
        self.time.count("holds");

        let until = clock::utc() + Duration::from_millis(duration);
        let ordinal = self.time.index_below(self.links.len());
        let gateway = self
            .gateways
            .get_mut(&ordinal)
            .expect("the faults have ended");
        gateway.hold(until.timestamp());
    }

    /// Makes a random ready pod busy, if there is one.
    pub(crate) fn work_until(&mut self, until: Millis) {
        let mut candidates = Vec::new();
        for &component in self.owner.declared.keys() {
            let pods = self.cluster.pods(component);
            let ready = pods.iter().filter(|pod| is_ready(pod));
            candidates.extend(ready.map(|pod| BusyPod {
                component,
                name: name_of(pod).to_owned(),
                since: self.time.now,
                until,
            }));
        }
        if candidates.is_empty() {
            return;
        }

        let pod = candidates.swap_remove(self.time.index_below(candidates.len()));
        self.time
            .note(format_args!("pod {} is busy until {until}", pod.name));
        self.time.count("busy pods");
        self.callers.busy_pods.push(pod);
    }

    /// Asks all gateways to stop the group, as `slimfaas sleep` does.
    pub(crate) fn request_sleep(&mut self) {
        self.time.note("request for sleep");
        for gateway in self.gateways.values() {
            let web = gateway.web().expect("the gateway has listed the group");
            web.live.request_sleep(Tick::of(clock::now()));
            gateway.wake.notify(&web);
        }
    }

    /// Crashes all gateways, so that no peer remembers anything. They start within eight seconds.
    pub(crate) fn restart_gateways(&mut self) {
        self.time.note("all gateways crash");
        self.time.count("restarts of all gateways");
        self.stop_gateways();
        if self.bug == Some(SleepBug::VolatileState) {
            planted::lose_state(&mut self.cluster.api);
        }

        for ordinal in 0..self.links.len() {
            let at = self.time.after(1_000..=8_000);
            self.starts.add(at, ordinal);
            self.oracle.faulty_until = self.oracle.faulty_until.max(at);
        }
    }

    fn disturb(&mut self, disturbance: Disturbance) {
        let time = &mut self.time;
        let until = time.mostly_within(8_000, 25_000);
        let ordinal = time.index_below(self.links.len());

        match disturbance {
            Disturbance::Call => return self.call_until(until),
            Disturbance::Work => {
                let until = time.after(5_000..=40_000);
                return self.work_until(until);
            }
            Disturbance::Change => return self.owner.act(&self.cluster, time),
            Disturbance::StaleWatch => {
                let mut resources = vec!["pods", "deployments", "statefulsets", "namespaces"];
                resources.extend(self.cluster.written_resources.iter().map(String::as_str));
                let resource = time.one_of(&resources);
                time.note(format_args!(
                    "gateway {ordinal} has stale {resource} until {until}"
                ));
                time.count("stale watches");
                self.links[ordinal].stall_watches(resource, until);
                if resource == "pods" {
                    self.oracle.pods_stale_until = self.oracle.pods_stale_until.max(until);
                }
            }
            Disturbance::FlakyRequests => {
                time.note(format_args!(
                    "gateway {ordinal} has flaky requests until {until}"
                ));
                self.links[ordinal].flaky_until = until;
            }
            Disturbance::LeaderCrash => {
                for (leader, _) in self
                    .gateways
                    .extract_if(.., |_, process| process.is_leader())
                {
                    time.note(format_args!("gateway {leader} crashes"));
                    time.count("crashes");
                    self.starts.add(until, leader);
                }
            }
        }
        self.oracle.faulty_until = self.oracle.faulty_until.max(until);
    }

    pub(crate) fn remove(&mut self, removal: Removal) {
        self.time.note(format_args!("removal: {removal:?}"));
        self.oracle.observe_removal(&self.cluster, self.time.now);

        let metadata = match removal {
            Removal::GroupAnnotation => json!({"annotations": {GROUP_ANNOTATION: null}}),
            Removal::NamespaceLabel => json!({"labels": {NAMESPACE_LABEL: null}}),
            Removal::Uninstall => return self.uninstall(),
            Removal::UninstallWithoutGateways => {
                self.stop_gateways();
                return self.uninstall();
            }
        };
        self.cluster.api.merge(
            &application::namespace_key(),
            &json!({"metadata": metadata}),
        );
    }

    fn uninstall(&mut self) {
        let hook = gateway::restore_workloads(Arc::clone(&self.config), self.links[0].client());
        self.uninstaller.spawn(hook);
        self.oracle.is_uninstalling = true;
    }

    fn stop_gateways(&mut self) {
        self.gateways.clear();
        self.starts = PendingEvents::new();
    }

    /// Deletes the objects that the chart's binding owns, if the chart is deleted.
    pub(crate) fn collect_garbage(&mut self) {
        let has_gateways = !self.gateways.is_empty() || self.starts.next_at() < Millis::MAX;
        if has_gateways || !self.uninstaller.is_empty() {
            return;
        }

        for resource in self.cluster.written_resources.clone() {
            self.remove_objects(&resource, |object| {
                object["metadata"]["ownerReferences"][0]["kind"] == "ClusterRoleBinding"
            });
        }
    }

    fn remove_objects(&mut self, resource: &str, matches: fn(&Value) -> bool) {
        for object in self.cluster.api.all(resource) {
            if matches(&object) {
                self.cluster
                    .api
                    .remove(&ObjectKey::new(resource, NAMESPACE, name_of(&object)));
            }
        }
    }
}

fn timestamp() -> String {
    clock::utc().to_rfc3339_opts(SecondsFormat::Secs, true)
}
