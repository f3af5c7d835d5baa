//! An installation, a node for the tests' pods, and applications with their callers.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::objects;
use slimfaas_tests::{http1, report, tools};

use crate::e2e::cluster::{ClusterAccess, TIMEOUT, wait};
use crate::e2e::fixture::Fixture;
use crate::e2e::functions::Workload;
use crate::e2e::labelled_release::LabelledRelease;
use crate::e2e::nodes::AddedNode;
use crate::e2e::pods::PodInfo;

const ADMIN_TOKEN: &str = "0123456789abcdef0123456789abcdef";
const TAINT: &str = "slimfaas.io/networks=true:NoSchedule";
const OWN_SLICES: &str = "endpointslice.kubernetes.io/managed-by=slimfaas";
const IDLE_ANNOTATION: &str = "SlimFaas/TimeoutSecondBeforeSetReplicasMin";

/// Time in which a gateway would have scaled up for a connection that it has wrongly accepted.
const WAKE_DELAY: Duration = Duration::from_secs(2);

/// Moves the shell into the cgroup `$0`, and runs a command there.
const IN_CGROUP: &str = r#"echo $$ > "$0/cgroup.procs" && exec "$@""#;

/// The fields are dropped in this order.
pub(super) struct Testbed {
    pub(super) node: AddedNode,
    release: LabelledRelease,
    pub(super) gateway: Fixture,
}

impl Testbed {
    /// Installs the gateways after `prepare`, on other nodes than the added one. Returns `None` if the
    /// test is skipped.
    pub(super) fn install(
        test: &str,
        prepare: impl FnOnce(&Fixture) -> Result<()>,
    ) -> Result<Option<Self>> {
        let Some(gateway) = Fixture::with_agents_and(ClusterAccess::Exclusive, test, &[])? else {
            return Ok(None);
        };
        prepare(&gateway)?;

        let node = AddedNode::add(&[TAINT])?;
        let release = LabelledRelease::of(&gateway);
        let token = format!("--from-literal=token={ADMIN_TOKEN}");
        gateway.kubectl(&["create", "secret", "generic", "slimfaas-admin", &token])?;
        let gateway = gateway.with_chart(2, &release.values())?;

        Ok(Some(Self {
            node,
            release,
            gateway,
        }))
    }

    /// Returns a Deployment of the example server on the added node.
    pub(super) fn deployment(&self, name: &str, port: u16) -> Result<Value> {
        let workload = Workload {
            name,
            replicas: 1,
            annotations: &[],
            ..Workload::default()
        };
        let yaml = workload.yaml().replace("8080", &port.to_string());

        let mut deployment = objects(&yaml)?.swap_remove(0);
        let pod = &mut deployment["spec"]["template"]["spec"];
        pod["nodeName"] = json!(self.node.name);
        pod["tolerations"] = json!([{"operator": "Exists"}]);
        Ok(deployment)
    }

    /// Starts a pod that is no member of a group.
    pub(super) fn start_caller(&self, fixture: &Fixture, mut deployment: Value) -> Result<Caller> {
        let template = &mut deployment["spec"]["template"];
        template["metadata"]["annotations"] = json!({"SlimFaas/Function": "false"});
        template["spec"]["containers"][0]["readinessProbe"].take();
        fixture.apply(&deployment.to_string())?;

        let name = deployment["metadata"]["name"].as_str().context("a name")?;
        let pod = ready_pod(fixture, name)?;
        let (cgroup, network) = pod.container(&self.gateway.agents().cgroup)?;
        Ok(Caller {
            name: format!("{}/{name}", fixture.namespace),
            address: pod.address,
            cgroup,
            network,
        })
    }

    /// Runs `slimfaas`, and returns its standard output whatever its exit code is.
    pub(super) fn slimfaas(arguments: &[&str]) -> Result<String> {
        let output = Command::new(tools::gateway_binary()?)
            .args(arguments)
            .output()?;
        ensure!(!output.stdout.is_empty(), "{arguments:?}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Runs `test` for each of the `sites` at once, and describes those that fail.
    pub(super) fn for_each(
        sites: &[Site<'_>],
        test: impl Fn(usize, &Site<'_>) -> Result<()> + Sync,
    ) -> Result<()> {
        let test = &test;
        thread::scope(|scope| {
            let mut runs = Vec::new();
            for (index, site) in sites.iter().enumerate() {
                runs.push(
                    scope.spawn(move || test(index, site).inspect_err(|error| site.report(error))),
                );
            }
            runs.into_iter()
                .try_for_each(|run| run.join().expect("a test does not panic"))
        })
    }
}

pub(super) fn ready_pod(fixture: &Fixture, name: &str) -> Result<PodInfo> {
    wait(&format!("{name} is ready"), TIMEOUT, || {
        let pods = fixture.list("pods", &format!("app={name}"))?;
        Ok(pods.iter().filter_map(PodInfo::of).find(|pod| pod.ready))
    })
}

pub(super) fn namespace_peer(name: &str) -> Value {
    json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": name}}})
}

pub(super) fn network_policy(namespace: &str, name: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"namespace": namespace, "name": name}, "spec": spec,
    })
}

/// A running pod, in which the test starts its clients.
pub(super) struct Caller {
    /// As `namespace/workload`.
    pub(super) name: String,
    pub(super) address: IpAddr,
    cgroup: PathBuf,
    network: PathBuf,
}

impl Caller {
    /// Runs a program of this machine with the pod's identity and network, and returns its output.
    pub(super) fn run(&self, command: &[&str]) -> Result<std::process::Output> {
        let output = Command::new("sh")
            .args(["-c", IN_CGROUP])
            .arg(&self.cgroup)
            .arg("nsenter")
            .arg(format!("--net={}", self.network.display()))
            .args(command)
            .output()?;
        Ok(output)
    }

    /// Sends one request, and returns the status of its response; 0 without one.
    pub(super) fn call(&self, address: SocketAddr) -> Result<u16> {
        let output = self.run(&[
            "curl",
            "--silent",
            "--noproxy",
            "*",
            "--connect-timeout",
            "3",
            "--max-time",
            "120",
            "--output",
            "/dev/null",
            "--write-out",
            "%{http_code}",
            &format!("http://{address}/hello/you"),
        ])?;
        let status = String::from_utf8_lossy(&output.stdout).parse();
        status.with_context(|| format!("{}: {output:?}", self.name))
    }
}

/// The callers of an application, by the answer that they get without SlimFaas.
pub(super) struct Reference<'a> {
    pub(super) permitted: Vec<&'a Caller>,
    pub(super) forbidden: Vec<&'a Caller>,
}

/// The application `web` in the namespace `shop`, with callers in three namespaces.
pub(super) struct Site<'a> {
    pub(super) testbed: &'a Testbed,
    /// Has `web` and the caller `friend`.
    pub(super) shop: Fixture,
    /// A served namespace with the caller `neighbour`, and the label `zone=team`.
    pub(super) team: Fixture,
    /// A namespace that is not served, with `partner` and `stranger`, and the label `zone=tools`.
    pub(super) tools: Fixture,
    /// In the order of the names above.
    pub(super) callers: [Caller; 4],
    /// The port of `web`.
    pub(super) port: u16,
    pub(super) service: SocketAddr,
}

impl<'a> Site<'a> {
    pub(super) fn create(testbed: &'a Testbed, name: &str, port: u16) -> Result<Self> {
        let namespace = |zone: &str| {
            let fixture = Fixture::empty(&format!("{name}-{zone}"), ClusterAccess::Held)?
                .context("the cluster no longer responds")?;
            let label = format!("zone={zone}");
            fixture.kubectl(&["label", "namespace", &fixture.namespace, &label])?;
            anyhow::Ok(fixture)
        };
        let shop = namespace("shop")?;
        let team = namespace("team")?;
        let tools = namespace("tools")?;
        testbed.release.join(&shop)?;
        testbed.release.join(&team)?;

        let service = json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
            "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": port}]},
        });
        shop.apply(&service.to_string())?;
        shop.apply(&testbed.deployment("web", port)?.to_string())?;

        let start = |fixture, name| testbed.start_caller(fixture, testbed.deployment(name, 8080)?);
        let callers = [
            start(&shop, "friend")?,
            start(&team, "neighbour")?,
            start(&tools, "partner")?,
            start(&tools, "stranger")?,
        ];
        Ok(Self {
            testbed,
            service: shop.service_address("web", 80)?,
            shop,
            team,
            tools,
            callers,
            port,
        })
    }

    pub(super) fn annotate(&self, changes: &[&str]) -> Result<()> {
        let annotate = ["annotate", "--overwrite", "namespace", &self.shop.namespace];
        self.shop.kubectl(&[&annotate, changes].concat())?;
        Ok(())
    }

    /// Finds out which callers the network admits, while `web` has not opted in.
    pub(super) fn take_reference(&self) -> Result<Reference<'_>> {
        let pod = ready_pod(&self.shop, "web")?.at(self.port);
        let mut reference = Reference {
            permitted: Vec::new(),
            forbidden: Vec::new(),
        };

        for caller in &self.callers {
            match caller.call(pod)? {
                200 => reference.permitted.push(caller),
                _ => reference.forbidden.push(caller),
            }
        }
        Ok(reference)
    }

    /// Forms the group, lets each caller call it, and then lets it become idle.
    pub(super) fn opt_in(&self, reference: &Reference<'_>) -> Result<()> {
        self.annotate(&["SlimFaas/Group=shop", &format!("{IDLE_ANNOTATION}=3600")])?;
        wait("an agent counts the connections", TIMEOUT, || {
            let status = self.read_status("")?;
            let is_counted = reference.permitted.is_empty() || status["Connections"].is_number();
            ensure!(status["Services"].is_array() && is_counted, "{status}");
            Ok(Some(()))
        })?;

        self.check_answers(reference)?;
        self.check_rejections(reference)?;
        self.annotate(&[&format!("{IDLE_ANNOTATION}=5")])
    }

    pub(super) fn opt_out(&self) -> Result<()> {
        self.annotate(&["SlimFaas/Group-", "SlimFaas/RelayedCallers-"])?;
        wait("the gateways have let go", TIMEOUT, || {
            let slices = self.shop.list("endpointslices", OWN_SLICES)?;
            Ok((slices.is_empty() && !self.is_stopped()?).then_some(()))
        })?;

        ready_pod(&self.shop, "web").map(drop)
    }

    pub(super) fn is_stopped(&self) -> Result<bool> {
        Ok(self.shop.get("deployment", "web")?["spec"]["replicas"] == 0)
    }

    /// Returns the gateway's explanation of the present state.
    pub(super) fn explanation(&self) -> Result<String> {
        let mut history = self.read_status("/history")?;
        history["Entries"].take();
        Ok(history.to_string())
    }

    /// Returns the output of `slimfaas why` on one line.
    pub(super) fn why(&self) -> Result<String> {
        let function = format!("web.{}", self.shop.namespace);
        let namespace = &self.testbed.gateway.namespace;
        let why = Testbed::slimfaas(&["why", "--verbose", &function, "--namespace", namespace])?;
        Ok(Vec::from_iter(why.split_whitespace()).join(" "))
    }

    fn read_status(&self, suffix: &str) -> Result<Value> {
        let request = format!(
            "GET /status-function/web.{}{suffix} HTTP/1.1\r\nhost: slimfaas\r\n\
             authorization: Bearer {ADMIN_TOKEN}\r\n\r\n",
            self.shop.namespace
        );
        let answer = http1::request(self.testbed.gateway.address, &request)?;
        ensure!(answer.status == 200, "{} {}", answer.status, answer.text());
        Ok(serde_json::from_slice(&answer.body)?)
    }

    pub(super) fn wait_asleep(&self) -> Result<()> {
        wait("web sleeps", TIMEOUT, || {
            let has_pods = !self.shop.list("pods", "app=web")?.is_empty();
            Ok((self.is_stopped()? && !has_pods).then_some(()))
        })
    }

    /// Waits for a sleep, which only the permitted callers end.
    pub(super) fn check_wake(&self, reference: &Reference<'_>) -> Result<()> {
        self.wait_asleep()?;
        let port = self
            .gateway_port()?
            .context("no slice leads to a gateway")?;

        self.check_rejections(reference)?;
        thread::sleep(WAKE_DELAY);
        ensure!(self.is_stopped()?, "a forbidden caller has woken web");

        // The Service is left out, since kube-router admits everyone to a pod that it has not yet seen.
        self.check_answers(reference)?;
        expect_all(&reference.forbidden, port, 0)
    }

    pub(super) fn check_answers(&self, reference: &Reference<'_>) -> Result<()> {
        expect_all(&reference.permitted, self.service, 200)
    }

    pub(super) fn check_rejections(&self, reference: &Reference<'_>) -> Result<()> {
        expect_all(&reference.forbidden, self.service, 0)?;
        match self.gateway_port()? {
            Some(port) => expect_all(&reference.forbidden, port, 0),
            None => Ok(()),
        }
    }

    /// Returns the address at which a gateway accepts the connections of the Service, if there is one.
    fn gateway_port(&self) -> Result<Option<SocketAddr>> {
        let slices = self.shop.list("endpointslices", OWN_SLICES)?;
        let Some(port) = slices
            .iter()
            .find_map(|slice| slice["ports"][0]["port"].as_u64())
        else {
            return Ok(None);
        };

        let gateway = PodInfo::of(&self.testbed.gateway.get("pod", "slimfaas-0")?);
        let gateway = gateway.context("the gateway does not run")?;
        Ok(Some(gateway.at(port.try_into()?)))
    }

    fn report(&self, error: &anyhow::Error) {
        let why = self.why().unwrap_or_else(|error| format!("{error:#}"));
        let namespace = &self.shop.namespace;
        report::line(format_args!("{namespace} FAILED: {error:#}\nwhy: {why}"));
    }
}

/// Lets all `callers` call at once, and checks the status that each gets.
fn expect_all(callers: &[&Caller], address: SocketAddr, expected: u16) -> Result<()> {
    thread::scope(|scope| {
        let mut calls = Vec::new();
        for caller in callers {
            calls.push((&caller.name, scope.spawn(|| caller.call(address))));
        }

        for (name, call) in calls {
            let status = call.join().expect("a call does not panic")?;
            ensure!(
                status == expected,
                "{name} got the status {status} from {address}, and without SlimFaas {expected}"
            );
        }
        Ok(())
    })
}
