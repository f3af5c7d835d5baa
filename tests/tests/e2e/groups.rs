//! Whole applications that sleep and wake by one annotation on their Namespace.
//!
//! A node runs only one agent, so all scenarios share one test. Read `scenario`, `installation` and
//! `application` first. The applications are in `manifests` and `programs`, and know nothing of
//! SlimFaas.

mod application;
mod installation;
mod scenario;

mod batch;
mod cycles;
mod databases;
mod policies;
mod scaling;
mod servers;
mod shop;

use anyhow::Result;

use scenario::GroupScenario;

#[test]
fn applications_sleep_and_wake_as_groups() -> Result<()> {
    let scenarios = [
        GroupScenario::new("grpc", servers::grpc_tiers_sleep_together)
            .then_alone(servers::grpc_tiers_answer_the_first_request),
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
    scenario::run("groups", &scenarios)
}
