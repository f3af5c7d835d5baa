//! Explains the state of a group, from the scaler's decision and the state of each member.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_api::group::{GroupOverview, GroupSummary, MemberOverview};
use slimfaas_model::plan::ScaleToZero;
use slimfaas_model::scaling::group::{GroupPhase, SleepAbility};
use slimfaas_model::scaling::schedule::CalendarState;
use slimfaas_model::scaling::workload::RESTORE_NOTICE;
use slimfaas_model::spec::Pause;
use slimfaas_model::status::FunctionState;
use slimfaas_platform::clock;
use slimfaas_registry::decision::Reason;
use slimfaas_registry::view::Function;
use slimfaas_scaler::explain::{
    AWAITS_TURN, Concern, Explanation, NextWake, ReasonDetail, ReasonList, ReasonSummary, at_most,
    describe_ability, describe_calendar, describe_sleep, describe_start,
};
use slimfaas_scaler::gitops;
use slimfaas_scaler::preview::{OUTBOUND_WORK_ADVICE, may_have_outbound_work};

use super::explanation::long_drain_left;
use super::reading_time;
use super::{History, last_wake};

/// Maximum number of members that one sentence names.
const NAMES_MAX: usize = 4;

/// Maximum number of reasons that a group lists.
const REASONS_MAX: usize = 16;

/// The facts that only a group's explanation shows.
#[derive(Default)]
struct GroupOutlook {
    /// The group's name as an argument of `slimfaas`.
    command_name: String,
    /// Time since the last member stopped.
    asleep_for: Option<Duration>,
    /// The reasons that keep the whole group up.
    reasons: Option<ReasonSummary>,
    /// Time until the last pod with a long grace period is killed.
    drain_left: Option<Duration>,
    /// The members and other objects whose pods run.
    still_up: Vec<String>,
    /// The members that their owner has scaled to zero.
    stopped_by_owner: Vec<String>,
    /// The members that an autoscaler has scaled to zero.
    stopped_by_autoscaler: Vec<String>,
    /// A sentence about a member that stays up for a limited time after the others have stopped.
    member_delay: Option<String>,
    /// The members that take long to start, without failing.
    slow_members: Vec<String>,
    /// A sentence about a stop or a restore that has failed.
    failed_write: Option<Arc<str>>,
    awaits_turn: bool,
    is_sleep_requested: bool,
    is_being_restored: bool,
    calendar: CalendarState,
    ability: SleepAbility,
    wake: NextWake,
}

impl History {
    /// Describes the group of `members`. Returns `None` for a function outside of any group, and
    /// until the scaler has decided.
    pub fn explain_group(&self, members: &[Arc<Function>]) -> Option<GroupOverview> {
        self.describe_group(members, ReasonDetail::Requests)
    }

    fn describe_group(
        &self,
        members: &[Arc<Function>],
        detail: ReasonDetail,
    ) -> Option<GroupOverview> {
        let id = members.first()?.group()?;
        let decision = members
            .iter()
            .find_map(|member| member.live.planned().group.clone())?;
        let explanations: Vec<_> = members
            .iter()
            .map(|member| self.explain(member, detail))
            .collect();
        let overviews = member_overviews(members, &explanations);
        let reasons = ReasonList::of_group(members, reading_time());
        let command_name = if id.name == id.namespace {
            format!("group/{}", id.name)
        } else {
            format!("group/{}", self.command_name(&id.namespace, &id.name))
        };
        let outlook = outlook(members, command_name, &explanations, &reasons, detail);

        let mut group = GroupOverview {
            name: id.name.to_string(),
            namespace: id.namespace.to_string(),
            run_mode: members.first()?.spec.run_mode,
            phase: decision.phase,
            state: state(decision.phase, &overviews, &outlook),
            reason: String::new(),
            reasons: list_reasons(&reasons, detail),
            next_step: None,
            awaited: decision
                .awaited
                .iter()
                .map(|member| member.name.to_string())
                .collect(),
            relayed_connections: members
                .iter()
                .map(|member| member.live.direct.relayed.get())
                .sum(),
            saved_requests: members
                .iter()
                .map(|member| member.assumed().saved_requests())
                .sum(),
            advice: advice(members),
            members: overviews,
            last_wake: last_wake::of_members(members),
            woken_by: last_wake::waking_request(members),
            missing_gateways: Vec::new(),
        };
        group.reason = if group.run_mode.is_dry() {
            describe_dry_run(&group, &outlook)
        } else {
            describe(&group, &outlook)
        };

        let mut problems = members.iter().flat_map(|member| member.problems.iter());
        if problems.any(|problem| problem.key == "SlimFaas/Schedule") {
            group.state = FunctionState::Attention;
            group.reason = format!("Check SlimFaas/Schedule. {}", group.reason);
        }
        Some(group)
    }

    /// Describes a group or a single function for the status of its namespace, as JSON. Returns
    /// `None` until the scaler has decided.
    pub(crate) fn summarize(&self, members: &[Arc<Function>]) -> Option<String> {
        if !members.iter().all(|member| self.is_decided(&member.id)) {
            return None;
        }

        let first = members.first()?;
        let mut uses = self.describe_published_uses(members).into_iter();

        if first.spec.group.is_none() {
            let mut overview = member_overview(first, &self.explain(first, ReasonDetail::Lasting));
            for text in uses {
                overview.reason += &format!(" {text}");
            }
            return serde_json::to_string_pretty(&overview).ok();
        }

        let mut group = self.describe_group(members, ReasonDetail::Lasting)?;
        if let Some(text) = uses.next() {
            group.reason += &format!(" {text}");
        }
        group.advice.extend(uses);
        let summary = GroupSummary {
            name: group.name,
            phase: group.phase,
            state: group.state,
            reason: group.reason,
            awaited: group.awaited,
            members: group.members,
            advice: group.advice,
        };
        serde_json::to_string_pretty(&summary).ok()
    }
}

pub(super) fn advice(members: &[Arc<Function>]) -> Vec<String> {
    let mut advice = gitops::advice(members.iter().filter_map(|member| member.workload.gitops));

    let uncalled: Vec<_> = members
        .iter()
        .filter(|member| may_have_outbound_work(member))
        .map(|member| &*member.id.name)
        .collect();
    if !uncalled.is_empty() {
        let names = uncalled.join(", ");
        advice.push(format!(
            "Members without a Service ({names}): {OUTBOUND_WORK_ADVICE}."
        ));
    }
    advice
}

fn member_overviews(
    members: &[Arc<Function>],
    explanations: &[Explanation],
) -> Vec<MemberOverview> {
    members
        .iter()
        .zip(explanations)
        .map(|(member, explanation)| member_overview(member, explanation))
        .collect()
}

fn member_overview(member: &Function, explanation: &Explanation) -> MemberOverview {
    let failing = matches!(
        explanation.concern,
        Some(Concern::StartFailure | Concern::UnknownDependency | Concern::ScaleRejected)
    );
    // A function without a port is routable without being an endpoint, but so is one whose port is
    // closed.
    let number_ready = if failing || explanation.concern == Some(Concern::SlowStart) {
        member.replicas_up()
    } else {
        member.replicas_up().max(member.replicas_routable())
    };

    MemberOverview {
        name: member.id.name.to_string(),
        state: explanation.state,
        reason: explanation.text.clone(),
        number_ready,
        number_requested: member.replicas_requested,
        failing,
        stays_up: member.plan.sleep.has_minimum
            || member.plan.sleep.scale_to_zero == ScaleToZero::Harmful
            || member.spec.pause == Some(Pause::Up),
        paused: member.spec.pause,
    }
}

fn state(phase: GroupPhase, members: &[MemberOverview], outlook: &GroupOutlook) -> FunctionState {
    let has_failing_member = members.iter().any(|member| member.failing);
    if has_failing_member || !outlook.slow_members.is_empty() || outlook.failed_write.is_some() {
        return FunctionState::Attention;
    }
    match phase {
        GroupPhase::Starting => FunctionState::Starting,
        GroupPhase::Asleep if outlook.still_up.is_empty() => FunctionState::Asleep,
        GroupPhase::Awake | GroupPhase::Stopping | GroupPhase::Idle | GroupPhase::Asleep => {
            FunctionState::Awake
        }
    }
}

/// Returns each reason once, although all members have those of a hold or a Job.
fn list_reasons(reasons: &ReasonList<'_>, detail: ReasonDetail) -> Vec<String> {
    let mut texts = Vec::new();
    for entry in reasons.entries() {
        let text = entry.describe(detail);
        if !texts.contains(&text) {
            texts.push(text);
        }
        if texts.len() == REASONS_MAX {
            break;
        }
    }
    texts
}

fn outlook(
    members: &[Arc<Function>],
    command_name: String,
    explanations: &[Explanation],
    reasons: &ReasonList<'_>,
    detail: ReasonDetail,
) -> GroupOutlook {
    let now_ms = clock::unix_millis();
    let last_stop = members
        .iter()
        .zip(explanations)
        .filter(|(member, _)| member.replicas_requested == 0 && !member.is_kept_stopped())
        .filter_map(|(_, explanation)| explanation.since)
        .max();

    let decision = members.first().map(|member| member.live.planned());
    let decision = decision.unwrap_or_default();
    let mut outlook = GroupOutlook {
        command_name,
        asleep_for: last_stop.map(|at| Duration::from_millis(now_ms.saturating_sub(at))),
        reasons: reasons.summarize(detail),
        drain_left: members
            .iter()
            .filter_map(|member| long_drain_left(member))
            .max(),
        calendar: decision.calendar,
        ability: decision.ability,
        still_up: still_up(members, explanations),
        stopped_by_owner: members
            .iter()
            .filter(|member| {
                member.workload.is_stopped_by_owner && !member.is_stopped_by_autoscaler()
            })
            .map(|member| member.id.name.to_string())
            .collect(),
        stopped_by_autoscaler: members
            .iter()
            .filter(|member| member.is_stopped_by_autoscaler())
            .map(|member| member.id.name.to_string())
            .collect(),
        member_delay: reasons.describe_member_delay(detail),
        slow_members: slow_members(members, explanations),
        failed_write: members
            .iter()
            .find_map(|member| member.workload.failed_write.clone()),
        awaits_turn: members
            .iter()
            .any(|member| member.live.planned().reason == Reason::AwaitsTurn),
        is_being_restored: members
            .iter()
            .any(|member| member.workload.is_being_restored),
        wake: members
            .iter()
            .map(|member| NextWake::of(member))
            .fold(NextWake::default(), NextWake::combine),
        is_sleep_requested: members
            .iter()
            .any(|member| member.live.sleep_requested_at().is_some()),
    };

    if detail == ReasonDetail::Lasting {
        outlook.asleep_for = None;
        outlook.drain_left = None;
        outlook.calendar.until = None;
    }
    outlook
}

fn slow_members(members: &[Arc<Function>], explanations: &[Explanation]) -> Vec<String> {
    members
        .iter()
        .zip(explanations)
        .filter(|(_, explanation)| explanation.concern == Some(Concern::SlowStart))
        .map(|(member, _)| member.id.name.to_string())
        .collect()
}

fn still_up(members: &[Arc<Function>], explanations: &[Explanation]) -> Vec<String> {
    let mut names = Vec::new();
    for (member, explanation) in members.iter().zip(explanations) {
        if member.replicas_requested > 0 && explanation.state != FunctionState::Asleep {
            names.push(member.id.name.to_string());
        }
    }
    if let Some(member) = members.first() {
        names.extend_from_slice(&member.workload.unmanaged_owners);
    }
    names
}

fn describe(group: &GroupOverview, outlook: &GroupOutlook) -> String {
    let state = describe_state(group, outlook);
    match &outlook.failed_write {
        Some(failure) => format!("{failure} {state}"),
        None => state,
    }
}

/// Explains the phase of a group, and names the members that differ from it.
fn describe_state(group: &GroupOverview, outlook: &GroupOutlook) -> String {
    let is_paused = |pause| {
        group
            .members
            .iter()
            .all(|member| member.paused == Some(pause))
    };
    if is_paused(Pause::Stopped) {
        return "Paused: no call wakes it while SlimFaas/Paused is Stopped.".to_owned();
    }
    if is_paused(Pause::Up) {
        return "Paused: it does not sleep while SlimFaas/Paused is Up.".to_owned();
    }

    if outlook.stopped_by_owner.len() == group.members.len() {
        return "Its owner has scaled it to zero. No request wakes it until you undo that."
            .to_owned();
    }
    if outlook.stopped_by_owner.len() + outlook.stopped_by_autoscaler.len() == group.members.len() {
        return format!("Stopped.{}", describe_left_stopped(outlook));
    }

    if outlook.is_being_restored {
        return format!("{RESTORE_NOTICE}.");
    }

    let calendar = describe_calendar(
        outlook.calendar,
        &outlook.command_name,
        clock::unix_millis(),
    );
    let is_kept_awake = group.phase == GroupPhase::Awake && outlook.calendar.mode.keeps_awake();
    let mut text = match calendar {
        Some(calendar) if is_kept_awake => calendar,
        Some(calendar) => format!("{} {calendar}", describe_phase(group, outlook)),
        None => describe_phase(group, outlook),
    };
    let mode = outlook.calendar.mode;
    if mode.is_off() && !group.phase.is_up() {
        text += &format!(
            " {}",
            describe_start(mode, outlook.ability, &outlook.command_name)
        );
    }
    text += &describe_ability(outlook.ability);
    text += &describe_left_stopped(outlook);
    if let Some(names) = join_names(&outlook.slow_members) {
        text += &format!(" Slow to start: {names}.");
    }
    text += &member_list_suffix(group, "Paused", |member| member.paused.is_some());

    let failing = member_list_suffix(group, "Failing", |member| member.failing);
    format!("{failing} {text}").trim_start().to_owned()
}

/// Returns a suffix that names the members at zero that no wake starts, or nothing.
fn describe_left_stopped(outlook: &GroupOutlook) -> String {
    let mut text = String::new();
    for (actor, members) in [
        ("their owner", &outlook.stopped_by_owner),
        ("an autoscaler such as KEDA", &outlook.stopped_by_autoscaler),
    ] {
        if let Some(names) = join_names(members) {
            text += &format!(" Scaled to zero by {actor}, so no request starts them: {names}.");
        }
    }
    text
}

fn describe_dry_run(group: &GroupOverview, outlook: &GroupOutlook) -> String {
    let fate = match (group.phase, &outlook.reasons) {
        (GroupPhase::Asleep, _) => "Dry run: it would be asleep now.",
        (_, Some(reasons)) => &format!("Dry run. {}", reasons.text),
        (GroupPhase::Starting | GroupPhase::Awake, None) => "Dry run: it would be awake.",
        (GroupPhase::Stopping, None) => "Dry run: it would be stopping now.",
        (GroupPhase::Idle, None) => "Dry run: it would not sleep, since all its members stay up.",
    };
    format!("{fate}{}", describe_ability(outlook.ability))
}

fn describe_phase(group: &GroupOverview, outlook: &GroupOutlook) -> String {
    let text = match group.phase {
        GroupPhase::Starting | GroupPhase::Asleep if outlook.awaits_turn => AWAITS_TURN.to_owned(),
        GroupPhase::Starting => describe_starting(group, outlook),
        GroupPhase::Awake => describe_awake(outlook),
        GroupPhase::Stopping => describe_stopping(group, outlook),
        GroupPhase::Idle if outlook.member_delay.is_some() => "Not in use.".to_owned(),
        GroupPhase::Idle => "Not in use, but all its members have to stay up.".to_owned(),
        GroupPhase::Asleep => describe_asleep(outlook),
    };
    match &outlook.member_delay {
        Some(delay) => format!("{text} {delay}"),
        None => text,
    }
}

fn describe_starting(group: &GroupOverview, outlook: &GroupOutlook) -> String {
    let cause = match outlook
        .reasons
        .as_ref()
        .and_then(|reasons| reasons.cause.as_ref())
    {
        Some(cause) => format!("Starting because {cause}."),
        None => "Starting.".to_owned(),
    };
    match join_names(&group.awaited) {
        Some(names) => format!("{cause} Waits for {names}."),
        None => cause,
    }
}

fn describe_awake(outlook: &GroupOutlook) -> String {
    const REQUESTED: &str = "An operator has asked it to sleep as soon as it is unused.";

    match (&outlook.reasons, outlook.is_sleep_requested) {
        (None, false) => "Awake.".to_owned(),
        (Some(reasons), false) => reasons.text.clone(),
        (Some(reasons), true) if reasons.sleeps_in.is_none() => {
            format!("{REQUESTED} {}", reasons.text)
        }
        // The request ends the inactivity timeout, so the time that is left of it would be wrong.
        (_, true) => REQUESTED.to_owned(),
    }
}

fn describe_stopping(group: &GroupOverview, outlook: &GroupOutlook) -> String {
    let Some(names) = join_names(&group.awaited) else {
        let delay = outlook
            .reasons
            .as_ref()
            .map_or("Its members stop.", |reasons| &reasons.text);
        return format!("Not in use. {delay}");
    };
    match outlook.drain_left.map(at_most) {
        Some(limit) => format!("Not in use. Waits for {names} to stop, for {limit}."),
        None => format!("Not in use. Waits for {names} to stop."),
    }
}

fn describe_asleep(outlook: &GroupOutlook) -> String {
    let begin = if outlook.still_up.is_empty() {
        describe_sleep(outlook.asleep_for)
    } else {
        "Not in use, and partly stopped.".to_owned()
    };
    let still_up = match join_names(&outlook.still_up) {
        Some(names) => format!(" Still up: {names}."),
        None => String::new(),
    };
    if outlook.calendar.mode.is_off() || outlook.ability == SleepAbility::Scheduled {
        return format!("{begin}{still_up}");
    }
    if outlook.wake.has_failed {
        let command = format!("slimfaas why {} --verbose", outlook.command_name);
        return format!(
            "{begin} {} `{command}` has the cause.{still_up}",
            outlook.wake
        );
    }
    format!("{begin} {}{still_up}", outlook.wake)
}

/// Returns a suffix such as ` Failing: db, web.`, or nothing if no member meets `condition`.
fn member_list_suffix(
    group: &GroupOverview,
    label: &str,
    condition: fn(&MemberOverview) -> bool,
) -> String {
    let names: Vec<String> = group
        .members
        .iter()
        .filter(|member| condition(member))
        .map(|member| member.name.clone())
        .collect();
    match join_names(&names) {
        Some(names) => format!(" {label}: {names}."),
        None => String::new(),
    }
}

fn join_names(names: &[String]) -> Option<String> {
    match names.len() {
        0 => None,
        1..=NAMES_MAX => Some(names.join(", ")),
        count => Some(format!(
            "{} and {} more",
            names[..NAMES_MAX].join(", "),
            count - NAMES_MAX
        )),
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_model::example::{UseExample, UseState};
    use slimfaas_model::function::{FunctionId, WorkloadKind};
    use slimfaas_model::resources::{FunctionResources, Resources};
    use slimfaas_model::scaling::schedule::WakeMode;
    use slimfaas_model::scaling::workload::{RecordedSleep, WorkloadState};
    use slimfaas_model::spec::FunctionSpec;
    use slimfaas_model::status::WakingRequest;
    use slimfaas_platform::clock::Tick;
    use slimfaas_registry::decision::{
        Decision, GroupDecision, ReasonEffect, ReasonScope, ReasonTerm, UpReason,
    };
    use slimfaas_registry::{FunctionReport, Registry};
    use slimfaas_scaler::ScaleObserver;

    use super::*;

    fn id(name: &str) -> FunctionId {
        FunctionId::new("staging", name)
    }

    /// Returns a running member without a port.
    fn member(name: &str) -> FunctionReport {
        FunctionReport {
            id: id(name),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::new(FunctionSpec {
                group: Some("shop".into()),
                ..FunctionSpec::default()
            }),
            problems: Arc::default(),
            image: None,
            replicas_requested: 1,
            autoscaler: None,
            workload: WorkloadState {
                replicas_routable: Some(1),
                ..WorkloadState::default()
            },
            pods: Vec::new(),
        }
    }

    fn stopped(name: &str) -> FunctionReport {
        FunctionReport {
            replicas_requested: 0,
            workload: WorkloadState::default(),
            ..member(name)
        }
    }

    /// Explains a group whose pods request 100 millicores each.
    fn explain(phase: GroupPhase, awaited: &[&str], reports: Vec<FunctionReport>) -> GroupOverview {
        let reason = match phase {
            GroupPhase::Starting | GroupPhase::Awake => Reason::Rollout,
            _ => Reason::RunningJob("backup".into()),
        };
        let reasons = vec![UpReason {
            reason,
            effect: ReasonEffect::Keep,
            scope: ReasonScope::Group,
            age: None,
            term: ReasonTerm::Indefinite,
        }];

        let registry = Registry::new("slimfaas");
        let resources = FunctionResources {
            per_replica: Resources {
                cpu_millis: 100,
                memory_bytes: 0,
            },
            ..FunctionResources::default()
        };
        for report in reports {
            let id = report.id.clone();
            registry.put(report);
            registry.set_resources(&id, resources);
        }

        let group = GroupDecision {
            phase,
            reason: None,
            awaited: awaited.iter().copied().map(id).collect(),
        };
        let members = registry.view().find_group("shop").unwrap();
        members[0].live.publish_decision(Decision {
            group: Some(Arc::new(group)),
            reasons,
            at: Tick::of(clock::now()),
            ..Decision::default()
        });
        History::new(&registry, None, usize::MAX)
            .explain_group(&members)
            .unwrap()
    }

    #[test]
    fn names_the_cause_and_the_awaited_members() {
        for (phase, awaited, expected) in [
            (
                GroupPhase::Starting,
                &["db"][..],
                "Starting because web has a new pod template. Waits for db.",
            ),
            (
                GroupPhase::Awake,
                &[],
                "Stays up because web has a new pod template.",
            ),
            (
                GroupPhase::Stopping,
                &["a", "b", "c", "d", "e", "f"],
                "Not in use. Waits for a, b, c, d and 2 more to stop.",
            ),
        ] {
            assert_eq!(
                explain(phase, awaited, vec![member("web")]).reason,
                expected
            );
        }
    }

    #[test]
    fn an_awake_group_with_a_slow_member_needs_attention() {
        let group = explain(GroupPhase::Awake, &[], vec![member("web")]);
        let outlook = GroupOutlook {
            slow_members: vec!["web".to_owned()],
            ..GroupOutlook::default()
        };

        assert_eq!(
            state(group.phase, &group.members, &outlook),
            FunctionState::Attention
        );
        assert!(describe(&group, &outlook).ends_with("Slow to start: web."));
    }

    #[test]
    fn a_member_that_sleeps_only_by_its_off_period_needs_no_attention() {
        for (mode, needs_attention) in [("Awake", true), ("Off", false)] {
            let schedule = serde_json::json!({"TimeZoneID": "UTC", "Periods": [{"Mode": mode}]});
            let annotations = [
                ("SlimFaas/Group".to_owned(), "shop".to_owned()),
                ("SlimFaas/Schedule".to_owned(), schedule.to_string()),
            ];
            let (spec, _) = slimfaas_config::annotations::parse(&annotations.into());
            let registry = Registry::new("slimfaas");
            registry.put(FunctionReport {
                spec: Arc::new(spec),
                ..stopped("web")
            });

            let mut plan = (*registry.view().function(&id("web")).unwrap().plan).clone();
            plan.conflicts = vec![slimfaas_model::plan::Conflict::HostPort];
            registry.set_plan(&id("web"), plan);

            let web = Arc::clone(registry.view().function(&id("web")).unwrap());
            let history = History::new(&registry, None, usize::MAX);
            let state = history.explain(&web, ReasonDetail::Lasting).state;
            assert_eq!(state == FunctionState::Attention, needs_attention, "{mode}");
        }
    }

    #[test]
    fn an_invalid_schedule_needs_attention() {
        let problem = slimfaas_model::problem::Problem::new("SlimFaas/Schedule", "invalid JSON");
        let web = FunctionReport {
            problems: [problem].into(),
            ..member("web")
        };

        let group = explain(GroupPhase::Awake, &[], vec![web]);

        assert_eq!(group.state, FunctionState::Attention);
        assert!(group.reason.starts_with("Check SlimFaas/Schedule."));
    }

    #[test]
    fn a_failing_member_comes_first_and_sets_the_label() {
        let mut group = explain(GroupPhase::Awake, &[], vec![member("web")]);
        group.members[0].failing = true;
        let outlook = GroupOutlook::default();
        group.state = state(group.phase, &group.members, &outlook);

        assert_eq!(describe(&group, &outlook), "Failing: web. Awake.");
        assert_eq!(group.state_label(), "Attention");
    }

    #[test]
    fn a_request_for_sleep_hides_the_rest_of_the_timeout() {
        let outlook = GroupOutlook {
            reasons: Some(ReasonSummary {
                text: "Sleeps in 4 min unless called.".to_owned(),
                sleeps_in: Some(Duration::from_mins(4)),
                ..ReasonSummary::default()
            }),
            is_sleep_requested: true,
            ..GroupOutlook::default()
        };

        assert!(describe_awake(&outlook).ends_with("as soon as it is unused."));
    }

    #[test]
    fn a_wake_has_a_time_only_once_all_members_serve() {
        let starting = |name| FunctionReport {
            replicas_requested: 1,
            ..stopped(name)
        };
        let registry = Registry::new("slimfaas");
        registry.put(stopped("db"));
        registry.put(stopped("web"));

        for (reports, timed_members) in [
            ([member("db"), starting("web")], 0),
            ([stopped("db"), stopped("web")], 0),
            ([member("db"), member("web")], 2),
            ([stopped("db"), stopped("web")], 2),
        ] {
            for report in reports {
                registry.put(report);
            }
            let members = registry.view().find_group("shop").unwrap();
            assert_eq!(last_wake::of_members(&members).len(), timed_members);
        }
    }

    #[test]
    fn names_a_running_job_and_paused_members() {
        let mut db = member("db");
        Arc::make_mut(&mut db.spec).pause = Some(Pause::Up);

        let group = explain(GroupPhase::Stopping, &[], vec![member("web"), db]);

        assert_eq!(
            group.reason,
            "Not in use. Stays up because the Job backup is unfinished. Paused: db."
        );
    }

    #[test]
    fn a_group_is_called_stopping_only_while_a_member_stops() {
        let delayed = explain(GroupPhase::Stopping, &[], vec![member("web")]);
        let stopping = explain(GroupPhase::Stopping, &["web"], vec![member("web")]);

        assert_eq!(delayed.state_label(), "Waiting to stop");
        assert_eq!(stopping.state_label(), "Stopping");
    }

    #[test]
    fn names_the_limit_and_the_remedy_of_a_long_drain() {
        let mut toolbox = stopped("toolbox");
        toolbox.workload.terminating_until = Some(clock::utc().timestamp() + 600);

        let group = explain(GroupPhase::Stopping, &["toolbox"], vec![toolbox]);

        assert_eq!(
            group.reason,
            "Not in use. Waits for toolbox to stop, for at most 10 min."
        );
        let toolbox = &group.members[0];
        assert_eq!(toolbox.state, FunctionState::Awake);
        assert!(toolbox.reason.contains("terminationGracePeriodSeconds"));
    }

    #[test]
    fn a_new_gateway_reads_the_sleep_from_its_record() {
        let now_secs = i64::try_from(clock::unix_millis() / 1000).unwrap();
        let mut web = stopped("web");
        web.workload.sleep = Some(RecordedSleep {
            replicas: 3,
            since: now_secs - 9000,
            forced: None,
        });
        let mut unused = stopped("unused");
        unused.workload.is_stopped_by_owner = true;

        let group = explain(GroupPhase::Asleep, &[], vec![web, unused, member("db")]);

        assert_eq!(
            group.reason,
            "Not in use, and partly stopped. Wakes on the next request. Still up: db. Scaled to zero \
             by their owner, so no request starts them: unused."
        );
        assert!(group.members[2].reason.starts_with("Asleep for 2 h."));
        assert_eq!(group.saved_requests.cpu_millis, 300);
        assert_eq!(group.members[0].state, FunctionState::Awake);
    }

    #[test]
    fn names_the_limits_of_all_members_on_a_wake() {
        let annotations = [
            ("SlimFaas/Group".to_owned(), "shop".to_owned()),
            ("SlimFaas/NoWake".to_owned(), "Path:/health".to_owned()),
        ];
        let mut web = stopped("web");
        web.spec = Arc::new(slimfaas_config::annotations::parse(&annotations.into()).0);
        let mut db = stopped("db");
        Arc::make_mut(&mut db.spec).wakes_on_service = true;
        db.workload.has_network_policies = true;

        let group = explain(GroupPhase::Asleep, &[], vec![web, db]);

        let limits = "that the NetworkPolicies admit and SlimFaas/NoWake does not list.";
        assert!(group.reason.contains(limits), "{}", group.reason);
    }

    #[test]
    fn promises_no_wake_after_the_owner_has_stopped_all_members() {
        let mut web = stopped("web");
        web.workload.is_stopped_by_owner = true;

        let group = explain(GroupPhase::Asleep, &[], vec![web]);

        assert!(group.reason.contains("No request wakes it"), "{group:?}");
    }

    #[test]
    fn does_not_blame_the_owner_for_the_zero_of_an_autoscaler() {
        let mut worker = stopped("worker");
        worker.workload.is_stopped_by_owner = true;
        worker.workload.has_pausable_autoscaler = true;
        let expected = "by an autoscaler such as KEDA, so no request starts them: worker.";

        let beside_web = explain(
            GroupPhase::Asleep,
            &[],
            vec![stopped("web"), worker.clone()],
        );
        let alone = explain(GroupPhase::Asleep, &[], vec![worker]);

        assert!(beside_web.reason.contains("Wakes on the next request"));
        assert!(!alone.reason.contains("Wakes"));
        for reason in [beside_web.reason, alone.reason] {
            assert!(
                reason.ends_with(expected) && !reason.contains("owner"),
                "{reason}"
            );
        }
    }

    #[test]
    fn offers_the_button_only_for_a_stopped_group_that_has_a_page() {
        for (phase, ability, has_button) in [
            (GroupPhase::Asleep, SleepAbility::OnDemand, true),
            (GroupPhase::Asleep, SleepAbility::Scheduled, false),
            (GroupPhase::Awake, SleepAbility::OnDemand, false),
        ] {
            let group = explain(phase, &[], vec![member("web")]);
            let mut outlook = GroupOutlook {
                ability,
                ..GroupOutlook::default()
            };
            outlook.calendar.mode = WakeMode::OnClick;

            let text = describe(&group, &outlook);
            assert_eq!(text.contains("button"), has_button, "{text}");
        }
    }

    #[test]
    fn an_idle_group_names_the_limit_of_a_failed_rollout() {
        let registry = Registry::new("slimfaas");
        registry.put(member("web"));
        let members = registry.view().find_group("shop").unwrap();
        members[0].live.publish_decision(Decision {
            group: Some(Arc::new(GroupDecision {
                phase: GroupPhase::Idle,
                reason: None,
                awaited: Default::default(),
            })),
            reasons: vec![UpReason {
                reason: Reason::FailedRollout,
                effect: ReasonEffect::Keep,
                scope: ReasonScope::Workload,
                age: None,
                term: ReasonTerm::AtMost(Duration::from_mins(59)),
            }],
            at: Tick::of(clock::now()),
            ..Decision::default()
        });

        let history = History::new(&registry, None, usize::MAX);

        assert_eq!(
            history.explain_group(&members).unwrap().reason,
            "Not in use. A member stays up for at most 59 min, because web has a failed rollout. \
             Release a working version, or roll back."
        );
    }

    #[test]
    fn a_group_beside_unmanaged_pods_is_not_called_asleep() {
        let mut web = stopped("web");
        web.workload.unmanaged_owners = ["Cluster pg".to_owned()].into();

        let partly = explain(GroupPhase::Asleep, &[], vec![web]);
        let wholly = explain(GroupPhase::Asleep, &[], vec![stopped("web")]);

        assert!(partly.reason.ends_with("Still up: Cluster pg."));
        assert_eq!(partly.state_label(), "Partly asleep");
        assert_eq!(wholly.state_label(), "Asleep");
    }

    #[test]
    fn a_status_names_a_use_without_changing_at_each_call() {
        let registry = Registry::new("slimfaas");
        registry.put(FunctionReport {
            spec: Arc::default(),
            ..member("web")
        });
        let members = registry.view().with_group(&id("web"));
        let history = History::new(&registry, None, usize::MAX);
        assert_eq!(history.summarize(&members), None, "nothing is decided");
        history.explained(&[(Arc::clone(&members[0]), Decision::default())], true);

        for (request, is_renewal, shown) in [
            ("GET /a", false, "GET /a"),
            ("GET /b", false, "GET /a"),
            ("GET /b", true, "GET /b"),
        ] {
            let example = UseExample::new(UseState::Open, 1, request, "bank/web");
            members[0].live.examples.report_peers(Some(example));
            history.publish_uses(is_renewal);

            let status = history.summarize(&members).unwrap();
            assert!(
                status.contains(shown) && !status.contains("bank"),
                "{status}"
            );
            let is_written = history.take_changed_namespaces().contains("staging");
            assert_eq!(is_written, request == shown);
        }
    }

    #[test]
    fn the_published_reason_names_the_oldest_use_without_a_foreign_caller() {
        let registry = Registry::new("slimfaas");
        registry.put(member("db"));
        registry.put(member("web"));
        let members = registry.view().find_group("shop").unwrap();
        let history = History::new(&registry, None, usize::MAX);
        let decision = Decision {
            group: Some(Arc::new(GroupDecision {
                phase: GroupPhase::Awake,
                reason: None,
                awaited: Vec::new(),
            })),
            ..Decision::default()
        };
        for (member, opened_at) in members.iter().zip([2, 1]) {
            let example = UseExample::new(UseState::Open, opened_at, "GET /feed", "bank/app");
            member.live.examples.report_peers(Some(example));
            member.live.publish_decision(decision.clone());
            history.explained(&[(Arc::clone(member), decision.clone())], true);
        }

        history.publish_uses(true);

        let text = history.summarize(&members).unwrap();
        let summary: GroupSummary = serde_json::from_str(&text).unwrap();
        let expected = "web is kept awake by GET /feed from another namespace";
        assert!(summary.reason.contains(expected), "{text}");
        assert!(summary.advice.last().unwrap().starts_with("db is kept"));
    }

    #[test]
    fn a_waking_request_gets_its_entry_without_a_further_decision() {
        let registry = Registry::new("slimfaas");
        registry.put(member("db"));
        let db = Arc::clone(registry.view().function(&id("db")).unwrap());
        let history = History::new(&registry, None, usize::MAX);
        db.live
            .record_waking_request(WakingRequest::new(1, "a TCP connection"));

        history.import_waking_requests();

        let records = history.records.lock();
        assert!(!records.functions[&db.id].is_empty());
    }
}
