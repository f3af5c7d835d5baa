//! Everything that the invariants excuse, because no gateway can see or prevent it.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use slimfaas_api_server_model::managers_of;

use crate::application::{Component, LAST_APPLIED, tag_of};
use crate::callers::REPORT_PERIOD;
use crate::cluster::kubelet::is_terminating;
use crate::cluster::{ClusterClient, ComponentWrite, MemberStop, SimulatedCluster};
use crate::owner::{ArgoSetting, DeployTool};
use crate::timeline::{Millis, Timeline};

/// Time in which a gateway without faults learns of a call or a write.
const NOTICE_TIME: Millis = REPORT_PERIOD + 1_000;
/// Time after a fault in which delayed requests arrive, and a leader is elected.
const RECOVERY_TIME: Millis = 15_000;
/// Time in which a gateway scales down after a drain, or gives up.
const DRAIN_TO_STOP: Millis = 20_000;

pub(crate) struct SleepOracle {
    /// The end of the last fault so far.
    pub(crate) faulty_until: Millis,
    pub(crate) is_uninstalling: bool,
    /// The group has a schedule by which calls never keep it awake.
    pub(crate) ignores_calls: bool,
    /// The end of the last stall of a watch of pods.
    pub(crate) pods_stale_until: Millis,
    tool: DeployTool,
    /// The last replicas other than zero that the owner has written.
    last_running: BTreeMap<Component, u64>,
    /// The components for which the owner has last written zero.
    declared_zero: BTreeSet<Component>,
    /// The components whose zero a wake has overtaken, each with the time of kubectl's patch.
    unsent_zeros: BTreeMap<Component, Millis>,
    /// The components for which a gateway has sent such a zero.
    pub(crate) stopped_for_owner: BTreeSet<Component>,
    /// The group or the gateway is being removed.
    is_leaving: bool,
    /// Replicas that a component may have instead of the declared ones.
    excused_replicas: BTreeMap<Component, u64>,
    /// The components whose last start came from the owner, while old pods were left.
    started_over_old_pods: BTreeSet<Component>,
    /// The time at which a gateway deleted the pods of a member that still has replicas.
    drained_at: BTreeMap<Component, Millis>,
    last_resize: Millis,
}

impl SleepOracle {
    pub(crate) fn new(tool: DeployTool) -> Self {
        Self {
            faulty_until: 0,
            is_uninstalling: false,
            ignores_calls: false,
            pods_stale_until: 0,
            tool,
            last_running: BTreeMap::new(),
            declared_zero: BTreeSet::new(),
            unsent_zeros: BTreeMap::new(),
            stopped_for_owner: BTreeSet::new(),
            is_leaving: false,
            excused_replicas: BTreeMap::new(),
            started_over_old_pods: BTreeSet::new(),
            drained_at: BTreeMap::new(),
            last_resize: 0,
        }
    }

    pub(crate) fn observe_stop(
        &mut self,
        stop: &MemberStop,
        cluster: &SimulatedCluster,
        time: &mut Timeline,
    ) {
        if cluster.replicas(stop.component) > 0 {
            self.drained_at.insert(stop.component, time.now);
        } else {
            self.drained_at.remove(&stop.component);
            time.count("stops");
        }
    }

    pub(crate) fn observe_write(
        &mut self,
        write: &ComponentWrite,
        cluster: &SimulatedCluster,
        time: &mut Timeline,
    ) {
        self.observe_start(write, cluster);

        if let ClusterClient::Owner { declares } = write.client {
            match (self.tool, declares) {
                (DeployTool::ArgoCd(_, ArgoSetting::Echoes), _) => self.observe_echo(write, time),
                // Argo CD repeats its wish, and so needs no excuse.
                (DeployTool::ArgoCd(..), _) | (_, None) => {}
                (DeployTool::Kubectl, Some(0)) if write.replicas_after() > 0 => {
                    self.observe_unsent_zero(write, time)
                }
                (_, Some(0)) => self.observe_zero(write, cluster, time),
                (_, Some(replicas)) => {
                    self.last_running.insert(write.component, replicas);
                    self.declared_zero.remove(&write.component);
                    self.unsent_zeros.remove(&write.component);
                    self.excused_replicas.remove(&write.component);
                }
            }
        }

        if write.replicas_after() == 0
            && self.unsent_zeros.remove(&write.component).is_some()
            && let ClusterClient::Gateway { .. } = write.client
        {
            self.stopped_for_owner.insert(write.component);
        }

        if write.replicas_before() != write.replicas_after() {
            self.last_resize = time.now;
        }
    }

    /// Kubernetes starts a template at once for the owner, even if pods of it still terminate. That
    /// happens in a scale-up during a stop, and in a rollback during a rollout.
    fn observe_start(&mut self, write: &ComponentWrite, cluster: &SimulatedCluster) {
        let component = write.component;
        let tag = component.tag_in(&write.after);
        let was_running = write.replicas_before() > 0 && component.tag_in(&write.before) == tag;
        if was_running || write.replicas_after() == 0 {
            return;
        }

        let pods = cluster.pods(component);
        if let ClusterClient::Gateway { .. } = write.client {
            self.started_over_old_pods.remove(&component);
        } else if pods
            .iter()
            .any(|pod| is_terminating(pod) && tag_of(pod) == tag)
        {
            self.started_over_old_pods.insert(component);
        }
    }

    /// A zero of kubectl or Helm may be overlooked in two cases. Either the write changes nothing.
    /// Or it leaves the object exactly as a gateway's stop does, like `kubectl scale`, before the
    /// gateways could finish the previous stop or start.
    fn observe_zero(
        &mut self,
        write: &ComponentWrite,
        cluster: &SimulatedCluster,
        time: &mut Timeline,
    ) {
        let component = write.component;
        let changes_nothing = write.replicas_before() == 0
            && declares_zero(component, &write.before) == declares_zero(component, &write.after);

        let is_overlooked = if changes_nothing {
            !self.declared_zero.contains(&component)
                || self.excused_replicas.contains_key(&component)
        } else {
            let busy_until = self.last_resize.max(cluster.last_gateway_write) + NOTICE_TIME;
            let settles_at = busy_until.max(self.faulty_until + RECOVERY_TIME);
            !declares_zero(component, &write.after) && time.now < settles_at
        };

        self.declared_zero.insert(component);
        if is_overlooked {
            time.count("excused: invisible zeros");
            self.excused_replicas
                .insert(component, self.last_running[&component]);
        } else {
            time.count("visible zeros");
            self.excused_replicas.remove(&component);
        }
    }

    /// A zero that kubectl has left out of its patch shows only if it is new in the manifest.
    fn observe_unsent_zero(&mut self, write: &ComponentWrite, time: &mut Timeline) {
        let component = write.component;
        self.declared_zero.insert(component);

        if declares_zero(component, &write.before) {
            time.count("excused: invisible zeros");
            self.excused_replicas
                .insert(component, write.replicas_after());
            return;
        }

        time.count("unsent zeros");
        self.unsent_zeros.insert(component, time.now);
        if self.is_leaving {
            self.excused_replicas
                .insert(component, write.replicas_after());
        } else {
            self.excused_replicas.remove(&component);
        }
    }

    /// A gateway stops nothing that has left its group, not even for the owner.
    pub(crate) fn observe_removal(&mut self, cluster: &SimulatedCluster, now: Millis) {
        self.is_leaving = true;
        for (&component, &patched_at) in &self.unsent_zeros {
            if now < patched_at.max(self.faulty_until) + RECOVERY_TIME {
                self.excused_replicas
                    .insert(component, cluster.replicas(component));
            }
        }
    }

    /// Returns whether a gateway's stop of the component only sends the owner's zero.
    pub(crate) fn is_stop_declared(&self, component: Component) -> bool {
        self.unsent_zeros.contains_key(&component)
    }

    /// After an uninstallation, nothing is left that could undo the echo of an earlier sync.
    fn observe_echo(&mut self, write: &ComponentWrite, time: &mut Timeline) {
        if write.replicas_after() >= write.replicas_before() {
            return;
        }

        time.count("echoes after a start");
        if self.is_uninstalling {
            time.count("excused: echoes during an uninstallation");
            self.excused_replicas.insert(write.component, 0);
        }
    }

    pub(crate) fn excuses_replicas(&self, component: Component, replicas: u64) -> bool {
        self.excused_replicas.get(&component) == Some(&replicas)
    }

    /// A run may become due between a gateway's decision to resume a CronJob and the arrival of its
    /// requests, which a fault delays further.
    pub(crate) fn excuses_late_run(&self, due_at: Millis, now: Millis) -> bool {
        now < due_at + RECOVERY_TIME || due_at < self.faulty_until + RECOVERY_TIME
    }

    pub(crate) fn excuses_overlap(&self, component: Component) -> bool {
        self.started_over_old_pods.contains(&component)
    }

    /// A gateway cannot withdraw a stop that it has begun before it could know of a call. It also
    /// takes back a start that would share a claim with an old pod.
    pub(crate) fn excuses_stop(&self, stop: &MemberStop, in_use_since: Millis) -> bool {
        let drained_at = self.drained_at.get(&stop.component);
        let ends_drain = drained_at.is_some_and(|at| stop.sent_at < at + DRAIN_TO_STOP);
        let prevents_overlap =
            stop.component == Component::Cache && self.excuses_overlap(stop.component);
        stop.sent_at < in_use_since + NOTICE_TIME
            || ends_drain
            || prevents_overlap
            || self.is_stop_declared(stop.component)
    }

    /// Work is noticed like a call, but only in a pod that the gateway knows.
    pub(crate) fn excuses_stop_of_work(&self, stop: &MemberStop, busy_since: Millis) -> bool {
        self.excuses_stop(stop, busy_since.max(self.pods_stale_until))
    }

    /// Without its setting, Argo CD undoes each stop.
    pub(crate) fn excuses_staying_up(&self) -> bool {
        matches!(self.tool, DeployTool::ArgoCd(_, ArgoSetting::None))
    }
}

/// Returns whether an object at zero names the owner as the source of that value.
fn declares_zero(component: Component, object: &Value) -> bool {
    let text = object["metadata"]["annotations"][LAST_APPLIED].as_str();
    let last_applied: Value = text.unwrap_or_default().parse().unwrap_or_default();
    let managers = managers_of(object, component.field());

    component.replicas_in(&last_applied) == Some(0)
        || managers.iter().any(|manager| manager.name != "slimfaas")
}
