//! One application in its own namespace, as its owner and its clients see it.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::http1::Connection;
use slimfaas_tests::report;

use super::installation::Installation;
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::fixture::Fixture;
use crate::e2e::pods::PodInfo;

/// The inactivity timeout of most scenarios.
pub(super) const IDLE: Duration = Duration::from_secs(5);

/// The requested replicas of each workload, by name.
pub(super) type MemberReplicas = BTreeMap<String, u64>;

pub(super) struct Application<'a> {
    pub(super) installation: &'a Installation,
    pub(super) fixture: &'a Fixture,
    /// Name of the group.
    pub(super) name: &'a str,
    /// Index among the copies of the scenario.
    pub(super) copy: usize,
}

impl Application<'_> {
    /// Applies manifests as `HostPrograms::apply` does, and waits until all workloads are ready.
    pub(super) fn deploy(&self, manifests: &[&str]) -> Result<MemberReplicas> {
        self.installation
            .programs
            .apply(self.fixture, &manifests.join("\n---\n"))?;

        let replicas = self.replicas()?;
        self.wait_awake(&replicas)?;
        Ok(replicas)
    }

    /// Makes the namespace a group with this inactivity timeout.
    pub(super) fn form_group(&self, timeout: Duration) -> Result<()> {
        self.annotate(&[
            &format!("SlimFaas/Group={}", self.name),
            &format!(
                "SlimFaas/TimeoutSecondBeforeSetReplicasMin={}",
                timeout.as_secs()
            ),
        ])
    }

    /// Runs `kubectl annotate` on the Namespace.
    pub(super) fn annotate(&self, changes: &[&str]) -> Result<()> {
        let annotate = [
            "annotate",
            "--overwrite",
            "namespace",
            &self.fixture.namespace,
        ];
        self.fixture.kubectl(&[&annotate, changes].concat())?;
        Ok(())
    }

    /// Sends one request through Traefik to the host `${NAMESPACE}.example`, without a retry.
    /// Returns the body, and fails unless the status is 2xx.
    pub(super) fn request(&self, method: &str, path: &str, body: &str) -> Result<String> {
        let what = format!("{method} {path} at {}", time_of_day());
        let mut connection = Connection::open_within(self.installation.ingress, TIMEOUT)?;
        connection.send(format!(
            "{method} {path} HTTP/1.1\r\nhost: {}.example\r\ncontent-length: {}\r\n\r\n{body}",
            self.fixture.namespace,
            body.len()
        ))?;

        let answer = connection.answer().with_context(|| what.clone())?;
        let text = answer.text();
        ensure!(
            (200..300).contains(&answer.status),
            "{what}: {} {text}",
            answer.status
        );
        Ok(text)
    }

    pub(super) fn get(&self, path: &str) -> Result<String> {
        self.request("GET", path, "")
    }

    /// Repeats a GET until it succeeds.
    pub(super) fn wait_serving(&self, path: &str) -> Result<()> {
        wait("the application answers", TIMEOUT, || {
            self.get(path).map(Some)
        })?;
        Ok(())
    }

    /// Returns the fully qualified DNS name of a Service, or of `POD.SERVICE`.
    pub(super) fn dns_name(&self, name: &str) -> String {
        format!("{name}.{}.svc.cluster.local", self.fixture.namespace)
    }

    pub(super) fn replicas(&self) -> Result<MemberReplicas> {
        let mut replicas = MemberReplicas::new();
        for kind in ["deployments", "statefulsets"] {
            for workload in self.fixture.list(kind, "")? {
                let name = workload["metadata"]["name"]
                    .as_str()
                    .context("a workload has a name")?;
                let requested = workload["spec"]["replicas"].as_u64().unwrap_or(0);
                replicas.insert(name.to_owned(), requested);
            }
        }
        Ok(replicas)
    }

    /// Returns the ready pods with the label `app=MEMBER`.
    pub(super) fn ready_pods(&self, member: &str) -> Result<Vec<PodInfo>> {
        let pods = self.fixture.list("pods", &format!("app={member}"))?;
        Ok(pods
            .iter()
            .filter_map(PodInfo::of)
            .filter(|pod| pod.ready)
            .collect())
    }

    pub(super) fn ready_pod(&self, member: &str) -> Result<PodInfo> {
        self.ready_pods(member)?
            .pop()
            .with_context(|| format!("{member} has no ready pod"))
    }

    /// Fails unless the workloads have these replicas, and as many ready pods.
    pub(super) fn check_awake(&self, expected: &MemberReplicas) -> Result<()> {
        let replicas = self.replicas()?;
        ensure!(
            replicas == *expected,
            "expected {expected:?}, found {replicas:?}"
        );

        for (member, requested) in replicas {
            let ready = self.ready_pods(&member)?.len() as u64;
            ensure!(
                ready == requested,
                "{member} has {ready} of {requested} ready pods"
            );
        }
        Ok(())
    }

    pub(super) fn wait_awake(&self, expected: &MemberReplicas) -> Result<()> {
        wait("all members are ready", TIMEOUT, || {
            self.check_awake(expected).map(Some)
        })
    }

    /// Fails unless a wake has restored these replicas. The kubelet may report their pods as ready
    /// only after the first response.
    pub(super) fn check_woken(&self, expected: &MemberReplicas) -> Result<()> {
        let replicas = self.replicas()?;
        ensure!(
            replicas == *expected,
            "expected {expected:?}, found {replicas:?}"
        );
        self.wait_awake(expected)
    }

    /// Waits until at least `count` workloads are scaled to zero. Their pods may still run.
    pub(super) fn wait_scaled_down(&self, count: usize) -> Result<()> {
        wait(&format!("{count} members are at zero"), TIMEOUT, || {
            let replicas = self.replicas()?;
            let stopped = replicas.values().filter(|requested| **requested == 0);
            ensure!(stopped.count() >= count, "{replicas:?}");
            Ok(Some(()))
        })
    }

    /// Waits until all workloads are scaled to zero, and the namespace has no pod.
    pub(super) fn wait_asleep(&self) -> Result<()> {
        self.wait_scaled_down(self.replicas()?.len())?;
        wait("all pods are gone", TIMEOUT, || {
            Ok(self.fixture.list("pods", "")?.is_empty().then_some(()))
        })?;

        self.report("asleep");
        Ok(())
    }

    /// Prints a line with the time, for comparison with logs and Events.
    pub(super) fn report(&self, text: impl Display) {
        report::line(format_args!(
            "{} e2e/groups/{}: {text}",
            time_of_day(),
            self.name
        ));
    }

    /// Describes the application and the installation after a failure.
    pub(super) fn diagnose(&self) -> String {
        const SLICES: &str = "--output=custom-columns=NAME:.metadata.name,PORTS:.ports[*].port,\
            ADDRESSES:.endpoints[*].addresses[0],HOSTS:.endpoints[*].hostname,\
            READY:.endpoints[*].conditions.ready";
        const EVENTS: &str = "--output=go-template={{range .items}}\
            {{or .lastTimestamp .eventTime}} {{.involvedObject.name}} {{.reason}}: \
            {{println .message}}{{end}}";
        const LOGS: &[&str] = &[
            "logs",
            "--selector=app",
            "--tail=25",
            "--prefix",
            "--ignore-errors",
        ];
        const PODS: &[&str] = &["get", "pods", "--output=wide"];

        let mut text = String::new();
        for member in self.replicas().unwrap_or_default().keys() {
            let function = format!("{member}.{}", self.fixture.namespace);
            text += &section(
                &format!("why --verbose {member}"),
                self.installation.slimfaas(&["why", "--verbose", &function]),
            );
        }

        let events = [
            "get",
            "events",
            "--sort-by=.metadata.resourceVersion",
            "--field-selector=reason!=Pulled,reason!=Created,reason!=Scheduled",
            EVENTS,
        ];
        let Installation {
            outside, gateway, ..
        } = self.installation;
        for (title, fixture, arguments) in [
            ("pods", self.fixture, PODS),
            ("objects", self.fixture, &["get", "deploy,sts,svc,pvc"]),
            (
                "EndpointSlices",
                self.fixture,
                &["get", "endpointslices", SLICES],
            ),
            ("Events", self.fixture, &events),
            ("logs", self.fixture, LOGS),
            ("callers", outside, PODS),
            ("gateways", gateway, PODS),
        ] {
            text += &section(title, fixture.kubectl(arguments));
        }
        text += &section("errors of Traefik", traefik_errors(outside));
        text + "--- logs of gateways and agents\n" + &gateway.logs()
    }
}

/// Returns Traefik's warnings and errors, and two lines for each 502. The access log names the
/// endpoint, and the debug line says whether that refused, reset or closed the connection.
fn traefik_errors(outside: &Fixture) -> Result<String> {
    const MARKERS: [&str; 4] = ["WRN", "ERR", "502 Bad Gateway", "HTTP/1.1\" 5"];

    let log = outside.kubectl(&["logs", "deployment/traefik", "--timestamps"])?;
    let errors: Vec<_> = log
        .lines()
        .filter(|line| MARKERS.iter().any(|marker| line.contains(*marker)))
        .collect();
    Ok(errors.join("\n"))
}

/// Formats the last lines of a command's output, or its error.
fn section(title: &str, output: Result<String>) -> String {
    const LINES_MAX: usize = 150;

    let output = output.unwrap_or_else(|error| format!("{error:#}"));
    let lines: Vec<_> = output.lines().collect();
    let tail = &lines[lines.len().saturating_sub(LINES_MAX)..];
    format!("--- {title}\n{}\n", tail.join("\n"))
}

fn time_of_day() -> impl Display {
    chrono::Utc::now().format("%T%.3f")
}
