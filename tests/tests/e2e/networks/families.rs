//! The life of a default installation, on a cluster with the IP families of `SLIMFAAS_IP_FAMILIES`.

use anyhow::Result;
use slimfaas_tests::manifests::deploy;
use slimfaas_tests::report;

use crate::e2e::cluster::TIMEOUT;
use crate::e2e::demo::DemoCaller;
use crate::e2e::quick_start::{NAMESPACE, QuickStart};

#[test]
#[ignore = "needs clusters with IPv6: cargo xtask test --soak ip-families"]
fn an_installation_works_from_its_start_to_its_removal() -> Result<()> {
    let Some(start) = QuickStart::prepare("families")? else {
        return Ok(());
    };
    start.install_ingress_controller()?;
    start.install_gateways()?;

    let timeout = format!("--timeout={}", TIMEOUT.as_secs());
    let checks = start.slimfaas(&["test", "--namespace", NAMESPACE, &timeout])?;
    report::line(format_args!("{checks}"));

    let outside = start.outside_of_quick_start()?;
    let demo = start.check_demo(&outside)?;
    start.follow_guide_until_clean_up()?;

    start.helm(&[
        "upgrade",
        "slimfaas",
        &deploy().join("helm/slimfaas").display().to_string(),
        "--namespace",
        NAMESPACE,
        "--reuse-values",
        "--set=podAnnotations.release=next,agent.podAnnotations.release=next",
        "--wait",
        "--timeout=15m",
    ])?;
    demo.wait_known(&outside)?;
    demo.check_calls(&outside)?;
    demo.check_calls(&DemoCaller::Pod)?;

    start.uninstall()
}
