//! A gateway that stops while the Service of a function still leads to it.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use slimfaas_tests::http1;

use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::Fixture;
use super::functions::Workload;
use super::release::GATEWAYS;

/// Three times the default drain delay.
const SLICE_LAG: Duration = Duration::from_secs(15);

/// The gateway may wait for longer than [`TIMEOUT`], so only the change of its slice can end it.
const VALUES: &str = "ignoreAgent=true,services.enabled=true,terminationGracePeriodSeconds=3600,\
    extraEnv[0].name=SlimFaas__DrainTimeoutSeconds,extraEnv[0].value=1000.0";

const SERVICE: &str = "\
apiVersion: v1
kind: Service
metadata: {name: app, annotations: {SlimFaas/Service: app}}
spec: {ports: [{port: 80}]}
";

#[test]
fn a_stopping_gateway_serves_until_no_slice_lists_it() -> Result<()> {
    let Some(fixture) = Fixture::empty("shutdown", ClusterAccess::Shared)? else {
        return Ok(());
    };
    let fixture = fixture.with_chart(1, VALUES)?;
    let service = deploy_function(&fixture)?;

    let calls = deny_slice_updates(&fixture).and_then(|()| call_during_shutdown(&fixture, service));
    fixture.kubectl(&[
        "delete",
        "validatingadmissionpolicybinding,validatingadmissionpolicy",
        &fixture.namespace,
        "--ignore-not-found",
    ])?;
    calls.with_context(|| fixture.gateway_logs())?;

    wait("the gateway is gone", TIMEOUT, || {
        Ok(fixture.list("pods", GATEWAYS)?.is_empty().then_some(()))
    })
}

/// Deploys a function whose Service always leads to the gateway, and returns the Service's address.
fn deploy_function(fixture: &Fixture) -> Result<SocketAddr> {
    let function = Workload {
        name: "app",
        replicas: 1,
        ..Workload::default()
    };
    fixture.apply(&format!("{}{SERVICE}", function.yaml()))?;

    let service = fixture.service_address("app", 80)?;
    wait("the Service works", TIMEOUT, || call(service).map(Some))?;
    Ok(service)
}

/// Keeps the gateway in its slices, as a slow API server would.
fn deny_slice_updates(fixture: &Fixture) -> Result<()> {
    let policy = include_str!("deny-slice-updates.yaml");
    fixture.apply(&policy.replace("${NAMESPACE}", &fixture.namespace))?;

    let update = [
        "annotate",
        "endpointslices",
        "--all",
        "test=true",
        "--dry-run=server",
    ];
    wait("the policy applies", TIMEOUT, || {
        let error = fixture.kubectl(&update).err().context("it is allowed")?;
        ensure!(
            format!("{error:#}").contains("ValidatingAdmissionPolicy"),
            error
        );
        Ok(Some(()))
    })
}

fn call_during_shutdown(fixture: &Fixture, service: SocketAddr) -> Result<()> {
    fixture.kubectl(&["scale", "statefulset/slimfaas", "--replicas=0"])?;
    wait("the gateway gets SIGTERM", TIMEOUT, || {
        Ok(fixture
            .gateway_logs()
            .contains("shutting down")
            .then_some(()))
    })?;

    let start = Instant::now();
    while start.elapsed() < SLICE_LAG {
        call(service).with_context(|| format!("a call failed after {:.1?}", start.elapsed()))?;
        std::thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}

fn call(service: SocketAddr) -> Result<()> {
    let answer = http1::get(service, "/hello/you")?;
    ensure!(answer.status == 200, "{} {}", answer.status, answer.text());
    Ok(())
}
