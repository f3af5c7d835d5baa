//! Whole applications that sleep and wake by one annotation on their Namespace.
//!
//! A node runs only one agent, so the scenarios share two tests. Read `scenario`, `installation` and
//! `application` first. The applications are in `manifests` and `programs`, and know nothing of
//! SlimFaas.

mod application;
mod argo_cd;
mod installation;
mod scenario;
mod site;

mod abilities;
mod batch;
mod commits;
mod consent;
mod cron;
mod cycles;
mod databases;
mod dry_run;
mod mesh;
mod mornings;
mod on_click;
mod operators;
mod overlaps;
mod overload;
mod policies;
mod probes;
mod proxies;
mod releases;
mod savings;
mod scaling;
mod selection;
mod self_service;
mod servers;
mod shop;
mod starts;
mod tabs;
mod usage;
mod ways_out;
mod work;

use anyhow::Result;

use scenario::GroupScenario;

/// Chart values for calls that wait for a stop, a backoff and a start, which take minutes on a busy
/// machine. The leading zero makes Helm keep the number as a string.
const LONG_WAKE_TIMEOUT: [&str; 2] = [
    "extraEnv[0].name=SlimFaas__Limits__WakeTimeoutMilliseconds",
    "extraEnv[0].value=0280000",
];

#[test]
fn applications_sleep_and_wake_as_groups() -> Result<()> {
    let scenarios = [
        GroupScenario::new("grpc", servers::grpc_tiers_start)
            .then_alone(servers::grpc_tiers_sleep_and_wake_together),
        GroupScenario::new("etcd", servers::etcd_wakes_with_three_members),
        GroupScenario::new("gitea", servers::gitea_wakes_by_ssh_and_http),
        GroupScenario::new("mongodb", servers::mongodb_sleeps)
            .then_alone(servers::mongodb_wakes_by_the_name_of_its_pod),
        GroupScenario::new("policies", policies::rejected_callers_get_no_answer),
        GroupScenario::new(
            "triggers",
            scaling::triggers_add_replicas_and_let_the_group_sleep,
        ),
        GroupScenario::new(
            "hpa",
            scaling::an_autoscaler_sets_the_replicas_between_sleeps,
        ),
        GroupScenario::new("empty-dir", databases::an_empty_dir_keeps_its_rows),
        GroupScenario::new(
            "deleted-claim",
            databases::a_claim_that_scaling_deletes_keeps_its_rows,
        ),
        GroupScenario::new(
            "freezing",
            databases::a_pool_does_not_keep_its_database_from_freezing,
        ),
        GroupScenario::new("celery", shop::finishes_its_job_then_sleeps_and_wakes)
            .then_alone(shop::survives_a_gateway_restart_after_a_wake),
        GroupScenario::new("cycles", cycles::lose_no_request)
            .then_alone(cycles::lose_no_work_when_the_leader_is_killed)
            .copies(cycles::copies()?),
        // This scenario uninstalls the gateways, so it comes last.
        GroupScenario::new("batch", batch::jobs_delay_sleep_and_leaving_restores_all)
            .then_alone(batch::uninstalling_restores_all),
    ];
    scenario::run("groups", &[], &scenarios)
}

#[test]
fn sleep_is_a_scale_to_zero_and_back() -> Result<()> {
    let scenarios = [
        GroupScenario::new("hikari", starts::hikari_sleeps)
            .then_alone(starts::hikari_answers_the_first_request),
        GroupScenario::new("peer", starts::a_pod_may_ask_its_own_service),
        GroupScenario::new("probes", probes::a_chain_answers_before_its_pods_are_ready),
        GroupScenario::new("circular", starts::circular_callers_sleep)
            .then_alone(starts::circular_waits_are_refused),
        GroupScenario::new(
            "stuck",
            starts::a_failed_release_wakes_and_keeps_what_it_calls,
        ),
        GroupScenario::new("redis", overlaps::redis_keeps_its_writes).copies(overlaps::copies()?),
        GroupScenario::new("postgres", overlaps::postgres_keeps_its_writes)
            .copies(overlaps::copies()?),
        GroupScenario::new("mesh", mesh::subsets_keep_the_group_up)
            .then_alone(mesh::denied_callers_get_no_answer),
        GroupScenario::new(
            "self-service",
            self_service::a_developer_wakes_a_group_that_is_off,
        )
        .then_alone(self_service::a_hold_outlasts_the_gateways_and_expires),
        GroupScenario::new("operator", operators::a_cluster_hibernates_and_wakes),
        GroupScenario::new(
            "monitors",
            usage::monitors_and_idle_connections_let_the_group_sleep,
        ),
        GroupScenario::new("sessions", usage::silent_sessions_are_not_cut),
        GroupScenario::new("helm", releases::helm_works_as_without_sleep),
        GroupScenario::new(
            "kubectl",
            releases::kubectl_loses_nothing_and_has_the_last_word,
        ),
        GroupScenario::new("argo-cd", commits::the_group_always_wakes_whole)
            .copies(commits::copies()),
        GroupScenario::new("helm-exit", ways_out::helm_restores_what_a_release_drops),
        GroupScenario::new(
            "argo-cd-exit",
            ways_out::argo_cd_restores_what_it_drops_or_deletes,
        ),
    ];
    let values = [&LONG_WAKE_TIMEOUT[..], &[operators::CHART_VALUE]].concat();
    scenario::run("restarts", &values, &scenarios)
}

#[test]
fn sleep_respects_work_and_consent() -> Result<()> {
    let scenarios = [
        GroupScenario::new(
            "cron",
            cron::daily_jobs_run_on_time_and_missed_runs_are_skipped,
        ),
        GroupScenario::new("proxies", proxies::the_first_request_succeeds)
            .copies(proxies::COMMANDS.len()),
        GroupScenario::new("work", work::a_job_of_five_timeouts_finishes_once)
            .copies(work::JOB_SYSTEMS.len()),
        GroupScenario::new("exec-probe", work::an_exec_probe_is_no_work),
        GroupScenario::new("nohup", work::a_process_left_by_exec_finishes),
        GroupScenario::new("idle", work::idle_servers_delay_no_stop),
        GroupScenario::new("valkey", consent::a_valkey_cluster_stays_up),
        GroupScenario::new("exclusive", consent::a_deployment_with_a_claim_stays_up),
        GroupScenario::new("limited", abilities::schedules_work_without_a_relay)
            .copies(abilities::LIMITS.len()),
        GroupScenario::new("selection", selection::a_label_is_enough_to_sleep),
        GroupScenario::new(
            "savings",
            savings::the_report_counts_what_a_limit_range_adds,
        ),
        GroupScenario::new("tabs", tabs::only_the_button_wakes_the_group),
    ];
    scenario::run("work", &LONG_WAKE_TIMEOUT, &scenarios)
}

#[test]
fn on_click_refuses_only_visitors() -> Result<()> {
    let scenarios = [
        GroupScenario::new(
            "chain",
            on_click::a_press_starts_the_namespaces_behind_a_preview,
        ),
        GroupScenario::new("migration", on_click::a_helm_upgrade_runs_its_migration),
        GroupScenario::new("login", on_click::a_visitor_passes_a_login_check),
    ];
    scenario::run("on-click", &LONG_WAKE_TIMEOUT, &scenarios)
}

/// Beside the pods of other scenarios, these would fail their liveness probes at their first start.
#[test]
fn groups_with_one_schedule_start_in_turns() -> Result<()> {
    let morning = GroupScenario::new(mornings::NAME, mornings::sleeps)
        .then_alone(mornings::groups_start_in_turns)
        .copies(5);
    scenario::run("turns", &LONG_WAKE_TIMEOUT, &[morning])
}

#[test]
fn schedules_work_without_agents() -> Result<()> {
    let scenarios = [GroupScenario::new(
        "bare",
        abilities::schedules_work_without_agents,
    )];
    scenario::run("agentless", &[installation::NO_AGENTS], &scenarios)
}

#[test]
#[ignore = "a benchmark that needs idle CPUs: cargo xtask test --soak"]
fn wakes_are_compared_with_the_floor() -> Result<()> {
    let scenarios = [GroupScenario::new("floor", probes::compare_with_the_floor)];
    scenario::run("wakes", &[], &scenarios)
}

#[test]
#[ignore = "a benchmark that needs idle CPUs: cargo xtask test --soak"]
fn thirty_groups_share_one_schedule() -> Result<()> {
    let morning = GroupScenario::new(mornings::NAME, mornings::sleeps)
        .then_alone(mornings::probes_and_requests_get_their_cpu)
        .copies(31);
    scenario::run("thirty", &[], &[morning])
}

#[test]
#[ignore = "overloads the machine: cargo xtask test --soak"]
fn work_finishes_on_an_overloaded_node() -> Result<()> {
    let scenario = GroupScenario::new("load", overload::computing_workers_finish)
        .copies(1 + overload::WORKERS);
    scenario::run("overload", &[], &[scenario])
}
