//! The demo of SlimFaas (.NET): its four functions and its fourteen calls, and a public job.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::{Renderer, deploy, objects};

use super::cluster::{Cluster, TIMEOUT, wait};
use super::host::HostPrograms;

pub(super) const FUNCTIONS: [&str; 4] = ["fibonacci1", "fibonacci2", "fibonacci3", "fibonacci4"];
const PRIVATE_FUNCTION: &str = "fibonacci4";
const DEPENDENCY: &str = "mysql";
const PUBLIC_JOB: &str = "nightly";
const PRIVATE_JOB: &str = "payroll";

/// The gateway's Service, as pods call it.
pub(super) const GATEWAY: &str = "slimfaas.slimfaas:5000";
const CALLER_POD: &str = "caller";

/// The objects of `deploy/examples`, in one namespace. Each function greets with its name and its
/// namespace.
pub(super) struct Demo<'a> {
    cluster: &'a Cluster,
    pub(super) namespace: &'a str,
}

/// The sender of the demo's calls.
pub(super) enum DemoCaller<'a> {
    /// This machine, through the ingress controller with this address.
    Outside { ingress: SocketAddr, host: &'a str },
    /// A pod of the demo's namespace.
    Pod,
}

/// The output of curl.
pub(super) struct DemoAnswer {
    pub(super) status: u16,
    location: String,
    pub(super) body: String,
}

impl<'a> Demo<'a> {
    /// Creates the functions at zero replicas, their dependency, and two jobs.
    pub(super) fn deploy(cluster: &'a Cluster, namespace: &'a str) -> Result<Self> {
        let examples = Renderer::find()?.kustomize(&deploy().join("examples/overlays/dev"))?;

        let mut items = Vec::new();
        for mut object in objects(&examples)? {
            let name = object["metadata"]["name"].as_str().context("no name")?;
            let name = name.to_owned();
            if FUNCTIONS.contains(&name.as_str()) {
                adapt_function(&mut object, &format!("{name}.{namespace}"));
            } else if name == PUBLIC_JOB {
                items.push(private_copy(&object));
            } else if name != DEPENDENCY {
                continue;
            }
            items.push(object);
        }

        let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
        cluster.apply(namespace, &list.to_string())?;
        Ok(Self { cluster, namespace })
    }

    /// Starts the pod of [`DemoCaller::Pod`], and waits until it runs.
    pub(super) fn start_caller(&self, host: &HostPrograms) -> Result<()> {
        self.create_pod(host, CALLER_POD, &["sleep", "infinity"])?;
        self.wait_phase(CALLER_POD, "Running")
    }

    /// Returns what a new pod prints whose only action is to run curl with these `arguments`.
    pub(super) fn first_call(
        &self,
        host: &HostPrograms,
        pod: &str,
        arguments: &[&str],
    ) -> Result<String> {
        self.create_pod(host, pod, &[&["curl", "--silent"], arguments].concat())?;
        self.wait_phase(pod, "Succeeded")?;
        self.kubectl(&["logs", pod])
    }

    fn create_pod(&self, host: &HostPrograms, name: &str, command: &[&str]) -> Result<()> {
        let mut spec = json!({
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "curl", "command": command, "resources": {"requests": {"cpu": "25m"}}}],
        });
        host.mount_into(&mut spec)?;

        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
        // A new namespace admits pods only once it has its ServiceAccount.
        wait("the pod is created", TIMEOUT, || {
            self.cluster
                .apply(self.namespace, &pod.to_string())
                .map(Some)
        })
    }

    fn wait_phase(&self, pod: &str, phase: &str) -> Result<()> {
        wait(&format!("{pod} is {phase}"), TIMEOUT, || {
            let status = &self.cluster.get(self.namespace, "pod", pod)?["status"];
            ensure!(status["phase"] == phase, "{status}");
            Ok(Some(()))
        })
    }

    pub(super) fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        self.cluster
            .kubectl(&[&["--namespace", self.namespace], arguments].concat())
    }

    pub(super) fn replicas(&self, function: &str) -> Result<Value> {
        let mut deployment = self.cluster.get(self.namespace, "deployment", function)?;
        Ok(deployment["spec"]["replicas"].take())
    }

    /// Sends one request, without a retry. `options` are those of curl.
    pub(super) fn call(
        &self,
        caller: &DemoCaller<'_>,
        path: &str,
        options: &[&str],
    ) -> Result<DemoAnswer> {
        let common = [
            "--silent",
            "--show-error",
            "--noproxy",
            "*",
            "--write-out",
            "\n%{http_code} %header{location}",
        ];
        let printed = match caller {
            DemoCaller::Outside { ingress, host } => {
                let output = Command::new("curl")
                    .args(common)
                    .args(options)
                    .args(["--header", &format!("Host: {host}")])
                    .arg(format!("{ingress}{path}"))
                    .output()?;
                ensure!(output.status.success(), "{path}: {output:?}");
                String::from_utf8(output.stdout)?
            }
            DemoCaller::Pod => {
                let url = format!("{GATEWAY}{path}");
                let curl = ["exec", CALLER_POD, "--", "curl", &url];
                self.kubectl(&[&curl[..], &common, options].concat())?
            }
        };

        let (body, summary) = printed
            .rsplit_once('\n')
            .context("curl printed no status")?;
        let (status, location) = summary
            .split_once(' ')
            .context("no space after the status")?;
        Ok(DemoAnswer {
            status: status.parse()?,
            location: location.to_owned(),
            body: body.to_owned(),
        })
    }

    /// Like [`Self::call`], and fails unless the response has this `status`.
    pub(super) fn expect(
        &self,
        status: u16,
        caller: &DemoCaller<'_>,
        path: &str,
        options: &[&str],
    ) -> Result<DemoAnswer> {
        let answer = self.call(caller, path, options)?;
        ensure!(
            answer.status == status,
            "{path} in {}: expected {status}, got {} {}",
            self.namespace,
            answer.status,
            answer.body
        );
        Ok(answer)
    }

    /// Waits until the caller's routes lead to gateways that know the functions. It wakes none.
    pub(super) fn wait_known(&self, caller: &DemoCaller<'_>) -> Result<()> {
        // Consecutive requests reach different gateways.
        const REQUESTS: usize = 6;

        wait("the gateways know the demo", TIMEOUT, || {
            for _ in 0..REQUESTS {
                self.check_status(caller)?;
            }
            Ok(Some(()))
        })
    }

    /// Makes the fourteen calls with plain names, and checks that this demo's functions answer.
    pub(super) fn check_calls(&self, caller: &DemoCaller<'_>) -> Result<()> {
        for name in FUNCTIONS {
            let synchronous = format!("/function/{name}/hello/x");
            let queued = format!("/async-function/{name}/hello/x");

            if name == PRIVATE_FUNCTION && !matches!(caller, DemoCaller::Pod) {
                self.expect(404, caller, &synchronous, &[])?;
                self.expect(404, caller, &queued, &[])?;
            } else {
                self.check_greeting(name, &self.expect(200, caller, &synchronous, &[])?)?;

                let result = self.expect(202, caller, &queued, &[])?.location + "/result";
                let wait = ["--header", "Prefer: wait=60"];
                self.check_greeting(name, &self.expect(200, caller, &result, &wait)?)?;
            }

            self.expect(204, caller, &format!("/wake-function/{name}"), &[])?;
            wait(&format!("{name} is woken"), TIMEOUT, || {
                Ok((self.replicas(name)? != 0).then_some(()))
            })?;
        }

        self.check_status(caller)?;
        self.check_event(caller)
    }

    pub(super) fn check_greeting(&self, function: &str, answer: &DemoAnswer) -> Result<()> {
        let greeting = format!("Hello x from {function}.{}-", self.namespace);
        ensure!(
            answer.body.starts_with(&greeting),
            "expected {greeting}, got {}",
            answer.body
        );
        Ok(())
    }

    fn check_status(&self, caller: &DemoCaller<'_>) -> Result<()> {
        let answer = self.expect(200, caller, "/status-functions", &[])?;
        let listed: Vec<Value> = serde_json::from_str(&answer.body)?;

        let names: Vec<&str> = listed
            .iter()
            .filter_map(|function| function["Name"].as_str())
            .collect();

        for name in FUNCTIONS {
            ensure!(names.contains(&name), "{name} is not in {names:?}");
        }
        for (_, namespace) in names.iter().filter_map(|name| name.split_once('.')) {
            ensure!(namespace == "slimfaas", "another tenant is in {names:?}");
        }
        Ok(())
    }

    fn check_event(&self, caller: &DemoCaller<'_>) -> Result<()> {
        const PUBLIC: &str = "/publish-event/fibo-public/fibonacci";
        let body = ["--data", r#"{"input": 10}"#];
        self.expect(204, caller, PUBLIC, &body)?;

        let with_report = [&body[..], &["--header", "Prefer: return=representation"]].concat();
        let report = self.expect(200, caller, PUBLIC, &with_report)?.body;
        ensure!(
            report.contains("fibonacci3") && report.contains("delivered"),
            "{report}"
        );

        let status = match caller {
            DemoCaller::Outside { .. } => 404,
            DemoCaller::Pod => 204,
        };
        self.expect(
            status,
            caller,
            "/publish-event/fibo-private/fibonacci",
            &body,
        )
        .map(drop)
    }

    /// Runs the public job from outside, and checks that the private one looks like an absent one.
    pub(super) fn check_jobs(&self, outside: &DemoCaller<'_>) -> Result<()> {
        let body = ["--data", r#"{"Args": ["one"]}"#];
        let public = format!("/job/{PUBLIC_JOB}");
        self.expect(202, outside, &public, &body)?;
        wait("the run succeeds", TIMEOUT, || {
            let runs = self.expect(200, outside, &public, &[])?.body;
            ensure!(runs.contains("Succeeded"), "{runs}");
            Ok(Some(()))
        })?;

        self.expect(200, outside, &format!("/job-schedules/{PUBLIC_JOB}"), &[])?;
        self.expect(404, outside, &format!("/job-schedules/{PRIVATE_JOB}"), &[])?;
        for options in [&body[..], &[]] {
            let private = self.call(outside, &format!("/job/{PRIVATE_JOB}"), options)?;
            let absent = self.expect(404, outside, "/job/absent", options)?;
            assert_eq!((private.status, private.body), (404, absent.body));
        }
        // Some controllers match a prefix of the Ingress by characters, and so route this path too.
        let overview = self.call(outside, "/jobs/status", &[])?.body;
        ensure!(!overview.contains(PRIVATE_JOB), "{overview}");
        Ok(())
    }
}

/// Lets a function start at zero, stay awake once it is woken, keep results, and greet as `name`.
fn adapt_function(deployment: &mut Value, name: &str) {
    deployment["spec"]["replicas"] = json!(0);

    let template = &mut deployment["spec"]["template"];
    let annotations = &mut template["metadata"]["annotations"];
    annotations["SlimFaas/TimeoutSecondBeforeSetReplicasMin"] = json!("1h");
    annotations["SlimFaas/ResultTtlSeconds"] = json!("600");
    template["spec"]["containers"][0]["env"] = json!([
        {"name": "PORT", "value": "5000"},
        {"name": "FUNCTION_NAME", "value": name},
    ]);
}

fn private_copy(public_job: &Value) -> Value {
    let mut job = public_job.clone();
    job["metadata"]["name"] = json!(PRIVATE_JOB);
    job["metadata"]["annotations"] = json!({"SlimFaas/Job": "true"});
    job
}
