//! The clock, the start and the stop of groups.

use chrono::{NaiveDate, NaiveTime, WeekdaySet};
use slimfaas_model::agent::{PodConnections, PodWork, WorkKind};
use slimfaas_model::plan::{PodDrain, ScaleToZero, SleepMethod};
use slimfaas_model::scaling::group::{EXTENDED_GRACE_PERIOD, GroupPhase, RunMode};
use slimfaas_model::scaling::schedule::{Period, ScheduleEntry, ScheduleOverrides, WakeMode};
use slimfaas_model::scaling::workload::WakeStep;
use slimfaas_model::scaling::workload::{RecordedSleep, ReleaseJob, Rollout};
use slimfaas_model::spec::Pause;
use slimfaas_registry::usage::QueueCounts;

use super::*;
use crate::explain::{ReadingTime, ReasonDetail, ReasonList};

fn member(depends_on: &str) -> FunctionSpec {
    FunctionSpec {
        group: Some("shop".into()),
        ..spec(depends_on)
    }
}

async fn pass_seconds(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

/// Starts a scaler with `web`, `api` and further functions, and wakes them by a call of `web`.
async fn woken(others: &[(&str, FunctionSpec)]) -> Running {
    let running = start(&[&[("web", member("")), ("api", member(""))], others].concat());
    pass_seconds(100).await;
    running.call("web");
    pass_seconds(1).await;
    running
}

impl Running {
    async fn become_ready(&self, names: &[&str]) {
        for name in names {
            self.orchestrator.put(name, 1, 1);
        }
        pass_seconds(1).await;
    }

    fn set_state(&self, name: &'static str, state: WorkloadState) {
        self.orchestrator.workloads.lock().insert(name, state);
        let requested = self.orchestrator.requested(name);
        self.orchestrator.put(name, requested, requested);
    }

    /// Checks the phase of the group, and the names of all functions that have replicas.
    #[track_caller]
    fn check_group(&self, phase: GroupPhase, running: &[&str]) {
        let view = self.orchestrator.registry.view();
        let with_replicas = view
            .functions()
            .iter()
            .filter(|function| function.replicas_requested > 0);
        let names: Vec<&str> = with_replicas.map(|function| &*function.id.name).collect();
        assert_eq!(names, running);

        let decision = self.orchestrator.function("web").live.decision();
        assert_eq!(
            decision.group.as_ref().map(|group| group.phase),
            Some(phase)
        );
    }

    fn edit_plan(&self, name: &str, edit: fn(&mut SleepMethod)) {
        let function = self.orchestrator.function(name);
        let mut plan = (*function.plan).clone();
        edit(&mut plan.sleep);
        self.orchestrator.registry.set_plan(&function.id, plan);
    }

    /// Reports a connection between two members, and then that it has long been closed.
    fn connect_briefly(&self, caller: &str, callee: &str) {
        let function = self.orchestrator.function(callee);
        for members in [vec![caller.to_owned()], Vec::new()] {
            let report = PodConnections {
                pod: format!("{callee}-0"),
                members,
                ..PodConnections::default()
            };
            let traffic = &function.live.direct;
            traffic.report(report, &function.pods, Tick::of(clock::now()));
            traffic.remember_members(&function.pods);
        }
    }

    /// Reports the same work of a function's pod each second, as its agent would.
    async fn report_work(&self, name: &str, work: PodWork, seconds: u64) {
        for _ in 0..seconds {
            let function = self.orchestrator.function(name);
            let report = PodConnections {
                pod: format!("{name}-0"),
                work,
                ..PodConnections::default()
            };
            let traffic = &function.live.direct;
            traffic.report(report, &function.pods, Tick::of(clock::now()));
            pass_seconds(1).await;
        }
    }

    /// Records a call through a gateway, and lets a second pass.
    async fn call_from(&self, caller: &str, target: &str) {
        let target = self.orchestrator.function(target);
        let now = Tick::of(clock::now());
        let caller = FunctionId::new("default", caller);
        target.live.recent_callers.note(&caller, now);
        self.wake.wake(&target, now);
        pass_seconds(1).await;
    }

    fn serves_outside(&self) -> bool {
        self.orchestrator.function("web").is_serving
    }
}

#[tokio::test(start_paused = true)]
async fn one_call_starts_all_members_and_waits_for_the_last() {
    let running = woken(&[("other", spec(""))]).await;

    running.become_ready(&["web"]).await;
    running.check_group(GroupPhase::Starting, &["api", "web"]);
    assert!(!running.serves_outside());

    running.become_ready(&["api"]).await;
    running.check_group(GroupPhase::Awake, &["api", "web"]);
    assert!(running.serves_outside());

    running.orchestrator.put("api", 1, 0);
    pass_seconds(1).await;
    assert!(running.serves_outside(), "a crash is no wake");
}

#[tokio::test(start_paused = true)]
async fn callers_stop_waiting_for_a_broken_or_slow_member() {
    let broken = woken(&[]).await;
    broken.become_ready(&["web"]).await;
    broken.orchestrator.function("api").live.set_broken(true);
    pass_seconds(2).await;
    assert!(broken.serves_outside());

    let slow = woken(&[]).await;
    slow.become_ready(&["web"]).await;
    pass_seconds(60).await;
    assert!(slow.serves_outside());
    slow.check_group(GroupPhase::Awake, &["api", "web"]);
}

#[tokio::test(start_paused = true)]
async fn callers_wait_for_the_node_of_another_member_within_a_bound() {
    for (node_after, released_after) in [(200, 260), (u64::MAX, 540)] {
        let running = woken(&[]).await;
        running.become_ready(&["web"]).await;

        for second in (0..600).step_by(10) {
            let state = WorkloadState {
                wake_step: Some(if second < node_after {
                    WakeStep::Pod
                } else {
                    WakeStep::Program
                }),
                ..WorkloadState::default()
            };
            running.orchestrator.workloads.lock().insert("api", state);
            running.orchestrator.put("api", 1, 0);
            running.call("web");
            pass_seconds(5).await;

            let is_released = second >= released_after;
            assert_eq!(running.serves_outside(), is_released, "after {second} s");
            pass_seconds(5).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn members_share_the_timeout_that_one_of_them_sets() {
    let short = FunctionSpec {
        idle_timeout: Duration::from_secs(20),
        sets_idle_timeout: true,
        ..member("")
    };
    let running = woken(&[("db", short)]).await;
    running.become_ready(&["api", "db", "web"]).await;

    for name in ["api", "web", "api"] {
        running.call(name);
        pass_seconds(19).await;
        running.check_group(GroupPhase::Awake, &["api", "db", "web"]);
    }

    pass_seconds(2).await;
    running.check_group(GroupPhase::Asleep, &[]);
}

#[tokio::test(start_paused = true)]
async fn a_dependency_outside_of_the_group_is_up_while_any_member_is_used() {
    let running = woken(&[("mailer", member("smtp")), ("smtp", spec(""))]).await;
    running.become_ready(&["api", "smtp", "web"]).await;
    running.become_ready(&["mailer"]).await;

    for _ in 0..5 {
        running.call("web");
        pass_seconds(50).await;
        running.check_group(GroupPhase::Awake, &["api", "mailer", "smtp", "web"]);
    }

    pass_seconds(20).await;
    running.check_group(GroupPhase::Asleep, &[]);
}

#[tokio::test(start_paused = true)]
async fn a_job_delays_the_stop_without_restarting_the_clock() {
    let running = woken(&[]).await;
    running.become_ready(&["api", "web"]).await;
    for name in ["api", "web"] {
        let running_job = Some("backup".into());
        running.set_state(
            name,
            WorkloadState {
                running_job,
                ..WorkloadState::default()
            },
        );
    }

    pass_seconds(200).await;
    running.check_group(GroupPhase::Stopping, &["api", "web"]);

    for name in ["api", "web"] {
        running.set_state(name, WorkloadState::default());
    }
    pass_seconds(1).await;
    running.check_group(GroupPhase::Asleep, &[]);
}

#[tokio::test(start_paused = true)]
async fn an_owner_wakes_the_group_by_one_member_and_keeps_another_at_zero() {
    let running = start(&["api", "debug", "web"].map(|name| (name, member(""))));
    running.set_state(
        "debug",
        WorkloadState {
            is_stopped_by_owner: true,
            ..WorkloadState::default()
        },
    );
    pass_seconds(100).await;

    running.become_ready(&["api"]).await;
    running.check_group(GroupPhase::Starting, &["api", "web"]);

    running.become_ready(&["web"]).await;
    assert!(running.serves_outside());
}

#[tokio::test(start_paused = true)]
async fn a_request_for_sleep_waits_for_calls_and_lasts_until_the_next() {
    let running = woken(&[]).await;
    running.become_ready(&["api", "web"]).await;
    let web = running.orchestrator.function("web");

    web.live.calls.in_flight.enter();
    web.live.request_sleep(Tick::of(clock::now()));
    running.wake.notify(&web);
    pass_seconds(10).await;
    running.check_group(GroupPhase::Awake, &["api", "web"]);

    web.live.calls.in_flight.leave();
    pass_seconds(5).await;
    running.check_group(GroupPhase::Asleep, &[]);
    assert_eq!(web.live.decision().reason, Reason::SleepRequested);

    running.call("api");
    pass_seconds(1).await;
    running.check_group(GroupPhase::Starting, &["api", "web"]);

    running.become_ready(&["api", "web"]).await;
    pass_seconds(1000).await;
    running.check_group(GroupPhase::Asleep, &[]);
    assert_eq!(web.live.decision().reason, Reason::Idle);
}

#[tokio::test(start_paused = true)]
async fn a_member_with_a_minimum_gets_the_member_that_it_depends_on() {
    let web = FunctionSpec {
        replicas_min: 1,
        ..member("db")
    };
    let running = start(&[("api", member("")), ("db", member("")), ("web", web)]);
    pass_seconds(1).await;
    running.check_group(GroupPhase::Starting, &["api", "db"]);

    running.become_ready(&["api", "db"]).await;
    running.become_ready(&["web"]).await;
    pass_seconds(200).await;
    running.check_group(GroupPhase::Asleep, &["db", "web"]);
}

#[tokio::test(start_paused = true)]
async fn a_cycle_of_groups_does_not_block_the_scaler() {
    let mut functions = vec![("other", spec(""))];
    for (group, caller, next) in [("a", "a2", "b"), ("b", "b2", "c"), ("c", "c2", "a")] {
        for (name, depends_on) in [(group, ""), (caller, next)] {
            let mut spec = spec(depends_on);
            spec.group = Some(group.into());
            functions.push((name, spec));
        }
    }
    let running = start(&functions);
    running
        .become_ready(&["a", "a2", "b", "b2", "c", "c2"])
        .await;

    for name in ["a", "b", "c", "other"] {
        running.call(name);
    }
    pass_seconds(1).await;
    assert_eq!(running.orchestrator.requested("other"), 1);
}

/// Wakes `web`, `db` with a claim, and `worker`, which nothing can call.
async fn woken_with_claim(web_depends_on: &str) -> Running {
    let worker = FunctionSpec {
        has_routes: false,
        ..member("")
    };
    let running = start(&[
        ("db", member("")),
        ("web", member(web_depends_on)),
        ("worker", worker),
    ]);
    running.edit_plan("db", |sleep| sleep.has_claim = true);

    running.call("web");
    pass_seconds(1).await;
    running
}

#[tokio::test(start_paused = true)]
async fn a_member_that_nothing_can_call_starts_after_those_with_a_claim() {
    let running = woken_with_claim("").await;
    running.check_group(GroupPhase::Starting, &["db", "web"]);

    running.become_ready(&["db"]).await;
    running.check_group(GroupPhase::Starting, &["db", "web", "worker"]);
}

#[tokio::test(start_paused = true)]
async fn a_member_with_a_claim_cannot_block_one_that_it_may_need() {
    let declared = woken_with_claim("worker").await;
    declared.check_group(GroupPhase::Starting, &["db", "worker"]);

    let undeclared = woken_with_claim("").await;
    pass_seconds(31).await;
    undeclared.check_group(GroupPhase::Starting, &["db", "web", "worker"]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_rollout_keeps_up_only_what_its_member_needs() {
    let running = woken(&[("mailer", member("smtp")), ("smtp", spec(""))]).await;
    running.become_ready(&["api", "smtp", "web"]).await;
    let failed = WorkloadState {
        rollout: Rollout::Failed,
        ..WorkloadState::default()
    };
    running.set_state("mailer", failed);
    running.connect_briefly("mailer", "api");

    pass_seconds(1000).await;

    running.check_group(GroupPhase::Asleep, &["api", "mailer", "smtp"]);
}

#[tokio::test(start_paused = true)]
async fn a_group_of_which_nothing_stops_is_not_asleep() {
    let web = FunctionSpec {
        replicas_min: 1,
        ..member("db")
    };
    let running = start(&[("db", member("")), ("web", web)]);
    running.become_ready(&["db", "web"]).await;

    pass_seconds(200).await;

    running.check_group(GroupPhase::Idle, &["db", "web"]);
}

#[tokio::test(start_paused = true)]
async fn a_group_is_promised_sleep_only_if_a_member_will_stop() {
    for (is_db_called, phase, up) in [
        (true, GroupPhase::Idle, &["api", "db", "web"][..]),
        (false, GroupPhase::Asleep, &["api", "web"][..]),
    ] {
        let web = FunctionSpec {
            replicas_min: 1,
            ..member("api")
        };
        let running = start(&[("api", member("")), ("db", member("")), ("web", web)]);
        running.become_ready(&["api", "db", "web"]).await;
        if is_db_called {
            running.connect_briefly("api", "db");
        }
        running.call("web");
        pass_seconds(1).await;

        let members = ["api", "db", "web"].map(|name| running.orchestrator.function(name));
        let now = ReadingTime {
            tick: Tick::of(clock::now()),
            unix_millis: clock::unix_millis(),
        };
        let summary = ReasonList::of_group(&members, now).summarize(ReasonDetail::Requests);
        assert_eq!(summary.unwrap().sleeps_in.is_none(), is_db_called);

        pass_seconds(200).await;
        running.check_group(phase, up);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_member_that_was_seen_to_call_another_since_its_start_is_drained() {
    let running = start(&["api", "web"].map(|name| (name, member(""))));
    running.edit_plan("api", |sleep| {
        sleep.drain = PodDrain::IfConnected(EXTENDED_GRACE_PERIOD)
    });
    let is_drained = || running.orchestrator.function("api").drain_time().is_some();

    // The scaler has not run yet, so it cannot know the connections of these pods.
    running.become_ready(&["api", "web"]).await;
    assert!(!is_drained());

    for connects in [false, true, false] {
        pass_seconds(200).await;
        running.check_group(GroupPhase::Asleep, &[]);

        running.become_ready(&["api", "web"]).await;
        if connects {
            running.connect_briefly("api", "web");
        }
        running.wake.notify(&running.orchestrator.function("web"));
        pass_seconds(1).await;
        assert_eq!(is_drained(), connects);
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_set_to_zero_does_not_stall_an_awake_group() {
    let running = woken(&[]).await;
    running.become_ready(&["api", "web"]).await;

    running.orchestrator.put("api", 0, 0);
    pass_seconds(1).await;
    running.check_group(GroupPhase::Awake, &["api", "web"]);
    assert!(running.serves_outside());
}

#[tokio::test(start_paused = true)]
async fn a_paused_member_stops_although_its_caller_stays_up() {
    let web = FunctionSpec {
        replicas_min: 1,
        ..member("db")
    };
    let db = FunctionSpec {
        pause: Some(Pause::Stopped),
        ..member("")
    };
    let running = start(&[("db", db), ("web", web)]);
    running.become_ready(&["db", "web"]).await;
    pass_seconds(200).await;

    running.become_ready(&["db"]).await;
    running.check_group(GroupPhase::Asleep, &["web"]);
}

#[tokio::test(start_paused = true)]
async fn a_new_gateway_continues_the_wake_of_its_predecessor() {
    let running = start(&["db", "web"].map(|name| (name, member(""))));
    // The scaler has not run yet, so it finds this replica starting.
    running.orchestrator.put("db", 1, 0);

    pass_seconds(1).await;
    running.check_group(GroupPhase::Starting, &["db", "web"]);
}

#[tokio::test(start_paused = true)]
async fn a_new_gateway_wakes_nothing_for_an_unready_member_that_never_sleeps() {
    let web = FunctionSpec {
        replicas_min: 1,
        ..member("")
    };
    let running = start(&[("db", member("")), ("web", web)]);
    running.orchestrator.put("web", 1, 0);

    pass_seconds(1).await;
    running.check_group(GroupPhase::Asleep, &["web"]);
}

#[tokio::test(start_paused = true)]
async fn a_new_gateway_wakes_a_group_only_for_a_call_after_its_recorded_sleep() {
    let wall_start: DateTime<Utc> = WALL_START.parse().unwrap();
    let asleep = WorkloadState {
        sleep: Some(RecordedSleep {
            replicas: 1,
            since: wall_start.timestamp() - 20,
            forced: None,
        }),
        ..WorkloadState::default()
    };

    for (call_age_ms, expected) in [(30_000, 0), (10_000, 1)] {
        let running = start(&["db", "web"].map(|name| (name, member(""))));
        running.set_state("db", asleep.clone());
        let called_at = Tick(Tick::of(clock::now()).0 - call_age_ms);
        running
            .wake
            .wake(&running.orchestrator.function("web"), called_at);

        pass_seconds(1).await;
        assert_eq!(running.orchestrator.requested("db"), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn blocked_members_do_not_keep_their_group_awake_for_ever() {
    let paused = FunctionSpec {
        pause: Some(Pause::Stopped),
        ..spec("")
    };
    let others = [("a", member("db")), ("b", member("db")), ("db", paused)];
    let running = woken(&others).await;
    running.become_ready(&["api", "web"]).await;

    // A change of its replicas restarts the wait of `b`, which then outlasts that of `a`.
    pass_seconds(300).await;
    for replicas in [1, 0] {
        running.orchestrator.put("b", replicas, replicas);
        pass_seconds(1).await;
    }

    pass_seconds(3600).await;
    running.check_group(GroupPhase::Asleep, &[]);
}

#[tokio::test(start_paused = true)]
async fn a_group_wakes_and_stays_up_while_a_member_is_behind_a_mesh() {
    let running = start(&["db", "web"].map(|name| (name, member(""))));
    pass_seconds(100).await;
    let registry = &running.orchestrator.registry;
    let web = running.orchestrator.function("web");

    let mut meshed = (*web.plan).clone();
    meshed.sleep.keeps_group_up = true;
    registry.set_plan(&web.id, meshed);
    pass_seconds(1).await;
    running.check_group(GroupPhase::Starting, &["db", "web"]);

    running.become_ready(&["db", "web"]).await;
    pass_seconds(3600).await;
    running.check_group(GroupPhase::Awake, &["db", "web"]);

    registry.set_plan(&web.id, (*web.plan).clone());
    pass_seconds(3600).await;
    running.check_group(GroupPhase::Asleep, &[]);
}

fn stopping(awaits_stop: bool) -> WorkloadState {
    WorkloadState {
        sleep: Some(RecordedSleep {
            replicas: 1,
            since: 0,
            forced: None,
        }),
        awaits_stop,
        ..WorkloadState::default()
    }
}

#[tokio::test(start_paused = true)]
async fn a_wake_waits_for_the_old_pods_beyond_the_timeout() {
    let running = start(&[("web", spec(""))]);
    running.set_state("web", stopping(true));
    pass_seconds(100).await;

    running.call("web");
    pass_seconds(100).await;
    assert_eq!(running.orchestrator.requested("web"), 0);

    running.set_state("web", stopping(false));
    pass_seconds(1).await;
    assert_eq!(running.orchestrator.requested("web"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_start_that_was_taken_back_follows_the_stop() {
    let running = start(&[("web", spec(""))]);
    pass_seconds(100).await;
    running.orchestrator.put("web", 1, 0);
    pass_seconds(1).await;

    running
        .orchestrator
        .workloads
        .lock()
        .insert("web", stopping(true));
    running.orchestrator.put("web", 0, 0);
    pass_seconds(100).await;
    assert_eq!(running.orchestrator.requested("web"), 0);

    running.set_state("web", stopping(false));
    pass_seconds(1).await;
    assert_eq!(running.orchestrator.requested("web"), 1);
}

fn scheduled_member(entries: Vec<ScheduleEntry>, periods: Vec<Period>) -> FunctionSpec {
    let schedule = Schedule {
        zone: chrono_tz::UTC,
        wake_ups: Vec::new(),
        entries,
        periods,
    };
    FunctionSpec {
        schedule: Some(schedule),
        ..member("")
    }
}

#[tokio::test(start_paused = true)]
async fn an_off_period_starts_no_queued_call_and_lets_running_ones_end() {
    check_off_period(WakeMode::Off).await;
}

#[tokio::test(start_paused = true)]
async fn an_on_click_period_stops_a_group_like_an_off_period() {
    check_off_period(WakeMode::OnClick).await;
}

#[tokio::test(start_paused = true)]
async fn a_call_of_a_job_keeps_its_group_up_during_on_click_until_the_job_ends() {
    const MEMBERS: &[&str] = &["api", "db", "web"];

    for job_seconds in [1, 1000] {
        let running = woken(&[("db", member_in_mode(WakeMode::OnClick))]).await;
        running.orchestrator.jobs.lock().push("migrate");
        running.call_from("migrate", "web").await;
        running.check_group(GroupPhase::Starting, MEMBERS);
        let web = running.orchestrator.function("web");
        assert!(!web.live.decision().is_off(), "the Job's calls may wait");

        // The connection outlasts the inactivity timeout, and a visitor's tab outlasts the Job.
        running.become_ready(MEMBERS).await;
        web.live.calls.in_flight.enter();
        pass_seconds(job_seconds).await;
        running.check_group(GroupPhase::Awake, MEMBERS);
        assert!(running.serves_outside());

        running.orchestrator.jobs.lock().clear();
        pass_seconds(6).await;
        running.check_group(GroupPhase::Asleep, &[]);
        assert!(web.live.decision().awaits_click());
    }
}

#[tokio::test(start_paused = true)]
async fn the_call_of_a_job_is_recorded_as_the_cause_of_a_wake_during_on_click() {
    let running = woken(&[("db", member_in_mode(WakeMode::OnClick))]).await;
    let web = running.orchestrator.function("web");
    running.call_from("finished", "web").await;
    assert!(web.live.waking_request().is_none());

    running.orchestrator.jobs.lock().push("migrate");
    running.call_from("migrate", "web").await;

    let request = web.live.waking_request().unwrap();
    assert_eq!(request.text(), "a call from default/migrate");
}

#[tokio::test(start_paused = true)]
async fn visitors_do_not_prolong_the_timeout_of_a_jobs_call() {
    let running = woken(&[("db", member_in_mode(WakeMode::OnClick))]).await;
    running.orchestrator.jobs.lock().push("export");
    running.call_from("export", "web").await;
    running.become_ready(&["api", "db", "web"]).await;

    for _ in 0..IDLE.as_secs() + 10 {
        running.call("web");
        pass_seconds(1).await;
    }
    running.check_group(GroupPhase::Asleep, &[]);
}

#[tokio::test(start_paused = true)]
async fn no_job_wakes_a_group_during_off_or_without_a_call() {
    for (mode, calls) in [(WakeMode::Off, true), (WakeMode::OnClick, false)] {
        let running = woken(&[("db", member_in_mode(mode))]).await;
        running.orchestrator.jobs.lock().push("backup");
        set_daily_job(&running, &["api", "db", "web"], Some("backup")).await;
        if calls {
            running.call_from("backup", "web").await;
        }
        running.check_group(GroupPhase::Asleep, &[]);
    }
}

/// Runs a hook that was created `age` seconds ago for two minutes, during `Off`. Returns whether the
/// group has started for it. `began` is the start of the test.
async fn starts_for_hook(running: &Running, began: Instant, age: i64) -> bool {
    const MEMBERS: &[&str] = &["api", "db", "web"];

    let wall_start: DateTime<Utc> = WALL_START.parse().unwrap();
    let now = wall_start + clock::now().duration_since(began);
    let migrating = WorkloadState {
        running_job: Some("migrate".into()),
        release_job: Some(ReleaseJob {
            created_at: now.timestamp() - age,
            name: "migrate".into(),
        }),
        ..WorkloadState::default()
    };
    for name in MEMBERS {
        running.set_state(name, migrating.clone());
    }
    pass_seconds(1).await;

    let has_started = running.orchestrator.requested("db") > 0;
    if has_started {
        let db = running.orchestrator.function("db");
        assert!(!db.live.decision().is_off(), "the Job's calls may wait");
        running.become_ready(MEMBERS).await;
    }
    pass_seconds(120).await;

    for name in MEMBERS {
        running.set_state(name, WorkloadState::default());
    }
    pass_seconds(10).await;
    running.check_group(GroupPhase::Asleep, &[]);
    has_started
}

#[tokio::test(start_paused = true)]
async fn a_hook_starts_its_group_during_off_unless_it_keeps_coming_back() {
    let began = clock::now();
    let running = woken(&[("db", member_in_mode(WakeMode::Off))]).await;
    running.check_group(GroupPhase::Asleep, &[]);

    // One run begins about every eleven minutes.
    for run in 0..12 {
        assert_eq!(starts_for_hook(&running, began, 0).await, run < 6, "{run}");
        pass_seconds(540).await;
    }

    pass_seconds(600).await;
    assert!(starts_for_hook(&running, began, 0).await);
}

#[tokio::test(start_paused = true)]
async fn an_old_hook_does_not_start_its_group_after_a_restart_of_the_gateways() {
    let began = clock::now();
    let running = woken(&[("db", member_in_mode(WakeMode::Off))]).await;

    assert!(!starts_for_hook(&running, began, 2 * 3600).await);
}

#[tokio::test(start_paused = true)]
async fn a_call_of_a_job_wakes_a_dependency_during_on_click_but_not_during_off() {
    for (mode, replicas) in [(WakeMode::OnClick, 1), (WakeMode::Off, 0)] {
        let web = FunctionSpec {
            depends_on: spec("db").depends_on,
            ..member_in_mode(WakeMode::OnClick)
        };
        let running = start(&[("web", web), ("db", alone_in_mode("db", mode))]);
        pass_seconds(100).await;

        running.orchestrator.jobs.lock().push("backup");
        running.call_from("backup", "web").await;
        assert_eq!(running.orchestrator.requested("db"), replicas, "{mode:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_of_a_job_may_wait_for_the_dependency_of_a_single_function() {
    let web = FunctionSpec {
        depends_on: spec("db").depends_on,
        group: None,
        ..member_in_mode(WakeMode::OnClick)
    };
    let running = start(&[("web", web), ("db", spec(""))]);
    pass_seconds(100).await;

    running.orchestrator.jobs.lock().push("backup");
    running.call_from("backup", "web").await;

    let web = running.orchestrator.function("web");
    assert_eq!(running.orchestrator.requested("db"), 1);
    assert_eq!(web.replicas_requested, 0);
    assert!(!web.live.decision().is_off());
}

#[tokio::test(start_paused = true)]
async fn a_cycle_of_groups_stays_up_until_the_last_hold_behind_it_ends() {
    const NAMES: [&str; 4] = ["pr-1", "pr-2", "api", "db"];

    let running = start(&NAMES.map(|name| (name, alone_in_mode(name, WakeMode::OnClick))));
    pass_seconds(100).await;
    let replicas = || NAMES.map(|name| running.orchestrator.requested(name));

    // Only a hold makes these calls count.
    running.call_from("pr-1", "api").await;
    assert_eq!(replicas(), [0, 0, 0, 0]);

    let now = WALL_START.parse::<DateTime<Utc>>().unwrap().timestamp() + 101;
    for (name, seconds) in [("pr-1", 200), ("pr-2", 400)] {
        let held = WorkloadState {
            held_until: Some(now + seconds),
            ..WorkloadState::default()
        };
        running.set_state(name, held);
    }
    pass_seconds(1).await;

    for expected in [[1, 1, 1, 1], [0, 1, 1, 1], [0, 0, 0, 0]] {
        for _ in 0..45 {
            for (caller, target) in [
                ("pr-1", "api"),
                ("pr-2", "api"),
                ("api", "db"),
                ("db", "api"),
            ] {
                running.call_from(caller, target).await;
            }
        }
        assert_eq!(replicas(), expected);
    }
}

/// Returns the only member of a group.
fn alone_in_mode(group: &str, mode: WakeMode) -> FunctionSpec {
    FunctionSpec {
        group: Some(group.into()),
        ..member_in_mode(mode)
    }
}

async fn set_daily_job(running: &Running, members: &[&'static str], job: Option<&str>) {
    for name in members {
        let state = WorkloadState {
            running_job: job.map(Into::into),
            daily_job: job.map(Into::into),
            ..WorkloadState::default()
        };
        running.set_state(name, state);
    }
    pass_seconds(1).await;
}

fn member_in_mode(mode: WakeMode) -> FunctionSpec {
    let always = Period {
        mode,
        days: WeekdaySet::ALL,
        dates: vec![NaiveDate::MIN..=NaiveDate::MAX],
        from: NaiveTime::MIN,
        to: NaiveTime::MIN,
    };
    scheduled_member(Vec::new(), vec![always])
}

async fn check_off_period(mode: WakeMode) {
    let running = woken(&[("db", member_in_mode(mode))]).await;
    running.check_group(GroupPhase::Asleep, &[]);

    let held = WorkloadState {
        held_until: Some(clock::utc().timestamp() + 24 * 3600),
        ..WorkloadState::default()
    };
    running.set_state("api", held);
    pass_seconds(1).await;
    running.become_ready(&["api", "db", "web"]).await;
    assert!(running.serves_outside());

    let web = running.orchestrator.function("web");
    assert!(web.takes_queued_calls());
    assert!(!web.live.decision().awaits_click());

    let backlog = QueueCounts {
        pending: 100,
        ..QueueCounts::default()
    };
    web.live.publish_queue(QueueCounts {
        running: 1,
        ..backlog
    });
    running.set_state("api", WorkloadState::default());
    pass_seconds(1000).await;
    running.check_group(GroupPhase::Awake, &["api", "db", "web"]);
    assert!(running.serves_outside());
    assert!(!running.orchestrator.function("web").takes_queued_calls());

    web.live.publish_queue(backlog);
    pass_seconds(6).await;
    running.check_group(GroupPhase::Asleep, &[]);
    assert_eq!(
        web.live.decision().awaits_click(),
        mode == WakeMode::OnClick
    );
}

#[tokio::test(start_paused = true)]
async fn a_group_at_its_scheduled_minimum_is_awake() {
    let overrides = ScheduleOverrides {
        replicas_min: Some(1),
        ..ScheduleOverrides::default()
    };
    let entry = ScheduleEntry {
        from: NaiveTime::MIN,
        overrides,
    };
    let running = start(&[("web", scheduled_member(vec![entry], Vec::new()))]);

    pass_seconds(1).await;
    running.become_ready(&["web"]).await;
    pass_seconds(1000).await;
    running.check_group(GroupPhase::Awake, &["web"]);
}

#[tokio::test(start_paused = true)]
async fn a_job_begins_no_stop_of_a_group_that_is_kept_up() {
    let office_hours = ScheduleEntry {
        from: NaiveTime::MIN,
        overrides: ScheduleOverrides {
            replicas_min: Some(1),
            ..ScheduleOverrides::default()
        },
    };
    let scheduled = scheduled_member(vec![office_hours], Vec::new());
    let always_up = |depends_on| FunctionSpec {
        replicas_min: 1,
        ..member(depends_on)
    };

    for (db, web, phase) in [
        (scheduled.clone(), scheduled, GroupPhase::Awake),
        (member(""), always_up("db"), GroupPhase::Idle),
        (member(""), always_up(""), GroupPhase::Stopping),
    ] {
        let running = start(&[("db", db), ("web", web)]);
        running.become_ready(&["db", "web"]).await;
        for name in ["db", "web"] {
            let with_job = WorkloadState {
                running_job: Some("export".into()),
                ..WorkloadState::default()
            };
            running.set_state(name, with_job);
        }

        pass_seconds(1000).await;
        running.check_group(phase, &["db", "web"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_gateway_wakes_no_group_for_a_failed_rollout() {
    let running = start(&["db", "web"].map(|name| (name, member(""))));
    let failed = WorkloadState {
        rollout: Rollout::Failed,
        ..WorkloadState::default()
    };
    running.set_state("db", failed);
    running.orchestrator.put("db", 1, 0);

    pass_seconds(1).await;
    running.check_group(GroupPhase::Asleep, &["db"]);
}

#[tokio::test(start_paused = true)]
async fn a_group_waits_for_the_pause_of_its_autoscalers() {
    let running = woken(&[]).await;
    let keda = Autoscaler {
        name: "keda".into(),
        is_keda: true,
        replicas_min: 1,
    };
    *running.orchestrator.autoscaler.lock() = Some(Arc::new(keda));
    for name in ["api", "web"] {
        let pausable = WorkloadState {
            has_pausable_autoscaler: true,
            ..WorkloadState::default()
        };
        running.set_state(name, pausable);
    }
    let web = running.orchestrator.function("web");

    pass_seconds(1).await;
    assert!(!web.live.decision().pauses_autoscaler);

    pass_seconds(1000).await;
    running.check_group(GroupPhase::Stopping, &["api", "web"]);
    assert!(web.live.decision().pauses_autoscaler);

    *running.orchestrator.autoscaler.lock() = None;
    running.become_ready(&["api", "web"]).await;
    running.check_group(GroupPhase::Asleep, &[]);
}

#[tokio::test(start_paused = true)]
async fn a_group_that_cannot_wake_pauses_no_autoscaler() {
    let running = woken(&[]).await;
    for name in ["api", "web"] {
        let stopped_by_keda = WorkloadState {
            has_pausable_autoscaler: true,
            is_stopped_by_owner: true,
            ..WorkloadState::default()
        };
        running.set_state(name, stopped_by_keda);
    }

    pass_seconds(1000).await;
    let web = running.orchestrator.function("web");
    assert!(!web.live.decision().pauses_autoscaler);
}

const COMPUTING: PodWork = PodWork::Busy(WorkKind::Cpu);

#[tokio::test(start_paused = true)]
async fn a_member_that_spins_is_stopped_an_hour_after_the_last_use_of_its_group() {
    let running = woken(&[]).await;
    running.become_ready(&["api", "web"]).await;
    running.report_work("api", COMPUTING, 1000).await;

    running.call("web");
    running.report_work("api", COMPUTING, 3595).await;
    running.check_group(GroupPhase::Awake, &["api", "web"]);

    running.report_work("api", COMPUTING, 11).await;
    running.check_group(GroupPhase::Asleep, &[]);
}

#[tokio::test(start_paused = true)]
async fn a_request_for_sleep_waits_for_the_end_of_work() {
    let running = woken(&[]).await;
    running.become_ready(&["api", "web"]).await;
    let web = running.orchestrator.function("web");

    web.live.request_sleep(Tick::of(clock::now()));
    running.wake.notify(&web);
    running.report_work("api", COMPUTING, 30).await;
    running.check_group(GroupPhase::Awake, &["api", "web"]);

    running.report_work("api", PodWork::Idle, 6).await;
    running.check_group(GroupPhase::Asleep, &[]);
}

#[tokio::test(start_paused = true)]
async fn an_off_period_waits_an_hour_for_work_whatever_calls_arrive() {
    let from_two = Period {
        mode: WakeMode::Off,
        days: WeekdaySet::ALL,
        dates: vec![NaiveDate::MIN..=NaiveDate::MAX],
        from: NaiveTime::from_hms_opt(14, 0, 0).unwrap(),
        to: NaiveTime::from_hms_opt(20, 0, 0).unwrap(),
    };
    let running = woken(&[("db", scheduled_member(Vec::new(), vec![from_two]))]).await;
    running.become_ready(&["api", "db", "web"]).await;

    // It is shortly after noon.
    for _minute in 0..178 {
        running.call("web");
        running.report_work("api", COMPUTING, 60).await;
        running.check_group(GroupPhase::Awake, &["api", "db", "web"]);
    }
    let web = running.orchestrator.function("web");
    assert!(web.live.decision().is_off());

    running.report_work("api", COMPUTING, 120).await;
    running.check_group(GroupPhase::Asleep, &[]);
}

#[tokio::test(start_paused = true)]
async fn a_busy_function_keeps_its_dependency() {
    let running = start(&[("db", spec("")), ("worker", spec("db"))]);
    running.become_ready(&["db", "worker"]).await;
    let replicas = || ["db", "worker"].map(|name| running.orchestrator.requested(name));

    running.report_work("worker", COMPUTING, 1000).await;
    assert_eq!(replicas(), [1, 1]);

    running.report_work("worker", PodWork::Idle, 6).await;
    assert_eq!(replicas(), [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_busy_member_that_stays_up_anyway_keeps_only_what_it_calls() {
    let search = FunctionSpec {
        replicas_min: 1,
        ..member("")
    };
    let running = woken(&[("search", search)]).await;
    running.become_ready(&["api", "search", "web"]).await;
    running.connect_briefly("search", "api");

    running.report_work("search", COMPUTING, 200).await;

    running.check_group(GroupPhase::Asleep, &["api", "search"]);
}

/// Starts a dry run of `web`, which depends on `db`, and waits until it would have stopped both.
async fn in_dry_run(db: FunctionSpec) -> Running {
    let running = start(&[]);
    for (name, mut spec) in [("web", member("db")), ("db", db)] {
        spec.run_mode = RunMode::Dry;
        running.orchestrator.report(name, &Arc::new(spec), 1, 1);
    }
    pass_seconds(100).await;
    running
}

/// Checks the planned phase and the members that would be stopped, and that neither has an effect.
#[track_caller]
fn check_dry_run(running: &Running, phase: GroupPhase, stopped: &[&str]) {
    for name in ["db", "web"] {
        let member = running.orchestrator.function(name);
        assert_eq!(member.live.planned().group.as_ref().unwrap().phase, phase);
        assert_eq!(member.would_be_stopped(), stopped.contains(&name), "{name}");

        assert!(member.takes_queued_calls() && !member.live.decision().is_off());
        assert_eq!(member.group_phase(), None, "alerts would be muted");
    }
    running.check_asked(&[]);
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_follows_calls_and_ignores_the_work_of_pods_that_would_be_gone() {
    let running = in_dry_run(member("")).await;
    running.report_work("db", COMPUTING, 10).await;
    running.wake.notify(&running.orchestrator.function("db"));
    pass_seconds(1).await;
    check_dry_run(&running, GroupPhase::Asleep, &["db", "web"]);

    running.call("web");
    running.report_work("db", COMPUTING, 100).await;
    check_dry_run(&running, GroupPhase::Awake, &[]);

    running.report_work("db", PodWork::Idle, 6).await;
    check_dry_run(&running, GroupPhase::Asleep, &["db", "web"]);
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_serves_calls_while_it_would_be_off_and_counts_those_of_a_job() {
    let running = in_dry_run(member_in_mode(WakeMode::OnClick)).await;
    running.call("web");
    pass_seconds(1).await;
    check_dry_run(&running, GroupPhase::Asleep, &["db", "web"]);

    running.orchestrator.jobs.lock().push("backup");
    running.call_from("backup", "web").await;
    check_dry_run(&running, GroupPhase::Awake, &[]);

    running.orchestrator.jobs.lock().clear();
    pass_seconds(6).await;
    check_dry_run(&running, GroupPhase::Asleep, &["db", "web"]);
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_keeps_a_member_that_would_lose_data() {
    let running = in_dry_run(member("")).await;
    running.call("web");
    running.edit_plan("db", |sleep| sleep.scale_to_zero = ScaleToZero::Harmful);
    pass_seconds(100).await;
    check_dry_run(&running, GroupPhase::Asleep, &["web"]);
}

#[tokio::test(start_paused = true)]
async fn a_group_sleeps_within_a_timeout_after_its_dry_run() {
    let running = in_dry_run(member("")).await;
    for name in ["db", "web"] {
        let spec = Arc::new(member(""));
        running.orchestrator.report(name, &spec, 1, 1);
    }
    pass_seconds(62).await;
    running.check_group(GroupPhase::Asleep, &[]);
}
