//! The report charges the time in which a group is awake to a cause that is true. A view says that
//! a request wakes the group only if one does.
//!
//! Views lag behind the cluster, so a statement has to stay wrong for a while, without any fault.

use std::collections::BTreeMap;

use slimfaas_api::report::GroupReport;

use super::{Checked, violated};
use crate::application::Component;
use crate::callers::{GroupCallers, RunningGateways, has_path};
use crate::cluster::SimulatedCluster;
use crate::cluster::kubelet::is_terminating;
use crate::gateway::GatewayProcess;
use crate::oracle::SleepOracle;
use crate::owner::ApplicationOwner;
use crate::planted::SleepBug;
use crate::timeline::{Millis, Timeline};

const SAMPLE_PERIOD: Millis = 2_000;
/// Time for which a statement may be wrong. Argo CD undoes three stops in it, if it does so at all.
const LAG_MAX: Millis = 30_000;

const PROMISE: &str = "Wakes on the next request";

/// The causes that follow from settings or from the gateway's own history. Any other is checked.
const UNCHECKED_CAUSES: [&str; 7] = [
    "cannot sleep when idle",
    "has a new pod template",
    "has had no request yet",
    "is held awake",
    "its schedule woke it",
    "SlimFaas/Schedule keeps it awake",
    "was woken or scaled up",
];

/// The state of the simulation against which statements are checked.
pub(crate) struct GroundTruth<'a> {
    pub(crate) cluster: &'a SimulatedCluster,
    pub(crate) owner: &'a ApplicationOwner,
    pub(crate) callers: &'a GroupCallers,
    pub(crate) oracle: &'a SleepOracle,
}

/// Reads the views of all gateways.
pub(crate) struct ViewReader {
    /// The first violation. It ends no run, since it may only follow from a wrong action.
    pub(crate) result: Checked,
    bug: Option<SleepBug>,
    next_at: Millis,
    /// For each gateway whose view is wrong, the time since which it is.
    wrong_since: BTreeMap<usize, Millis>,
}

impl ViewReader {
    pub(crate) fn new(bug: Option<SleepBug>) -> Self {
        Self {
            result: Ok(()),
            bug,
            next_at: 0,
            wrong_since: BTreeMap::new(),
        }
    }

    pub(crate) fn step(
        &mut self,
        gateways: &RunningGateways,
        truth: &GroundTruth<'_>,
        time: &mut Timeline,
    ) {
        if time.now < self.next_at || self.result.is_err() {
            return;
        }
        self.next_at = time.now + SAMPLE_PERIOD;

        for (&ordinal, gateway) in gateways {
            let problem = self.find_problem(gateway, truth, time);
            let Some(problem) = problem else {
                self.wrong_since.remove(&ordinal);
                continue;
            };

            let since = *self.wrong_since.entry(ordinal).or_insert(time.now);
            if time.now > since.max(truth.oracle.faulty_until) + LAG_MAX {
                let problem = format!("gateway {ordinal} since {since}: {problem}");
                self.result = violated("explained", problem);
            }
        }
    }

    fn find_problem(
        &self,
        gateway: &GatewayProcess,
        truth: &GroundTruth<'_>,
        time: &mut Timeline,
    ) -> Option<String> {
        let before = gateway.report()?;
        if self.bug != Some(SleepBug::UnsampledTime) {
            gateway.sample();
        }
        let cause = charged_cause(&before, gateway.report()?);

        // A dry run describes a cluster that does not exist.
        let mut overview = gateway.overview()?;
        if overview.run_mode.is_dry() || truth.oracle.is_uninstalling {
            return None;
        }
        if self.bug == Some(SleepBug::UnmentionedSchedule) {
            for period in ["Off by its schedule", "OnClick by its schedule"] {
                overview.reason = overview.reason.replace(period, PROMISE);
            }
        }

        if overview.reason.contains(PROMISE) {
            time.count("checked promises");
            if !truth.does_request_wake() {
                return Some(format!("no request wakes it, but: {}", overview.reason));
            }
        }

        let Some(cause) = cause else {
            return truth.is_awake().then(|| "the report has no cause".into());
        };
        time.count("checked causes");
        let timeout = gateway.web()?.live.decision().idle_timeout;
        if truth.confirms(
            &cause,
            time.now.saturating_sub(timeout.as_millis() as Millis),
        ) {
            return None;
        }
        Some(format!("the report wrongly says that {cause}"))
    }
}

/// Returns the named cause that has gained time.
fn charged_cause(before: &GroupReport, after: GroupReport) -> Option<String> {
    let mut causes = after.kept_awake_by.into_iter();
    let charged = causes.find(|awake| {
        let mut earlier = before.kept_awake_by.iter();
        let is_unchanged =
            earlier.any(|earlier| earlier.cause == awake.cause && earlier.seconds >= awake.seconds);
        !is_unchanged && awake.cause != "other causes"
    });
    Some(charged?.cause)
}

impl GroundTruth<'_> {
    /// Returns whether the one member runs that has no reason to outlast its group.
    fn is_awake(&self) -> bool {
        let web = self.owner.declared.get(&Component::Web);
        self.cluster.replicas(Component::Web) > 0 && web.is_some_and(|web| !web.is_broken())
    }

    fn does_request_wake(&self) -> bool {
        let is_ignored = self.callers.in_use_since().is_some() && !self.callers.is_served();
        has_path(self.cluster) && !is_ignored
    }

    /// Returns whether a cause is true, as far as the simulation knows. Calls count since `used_since`.
    fn confirms(&self, cause: &str, used_since: Millis) -> bool {
        let api = &self.cluster.api;
        let mut declared = self.owner.declared.values();

        if cause.contains("is used by") {
            self.callers.last_use >= used_since
        } else if cause.contains("needs more than") {
            !self.callers.busy_pods.is_empty()
        } else if cause.contains("Job") {
            !api.all("jobs").is_empty()
        } else if cause.contains("failed rollout") {
            declared.any(|state| state.is_broken())
        } else if cause.contains("undoes its stops") {
            self.oracle.excuses_staying_up()
        } else if cause.contains("are stopping") {
            api.all("pods").iter().any(|pod| is_terminating(pod))
        } else {
            UNCHECKED_CAUSES.iter().any(|words| cause.contains(words))
        }
    }
}
