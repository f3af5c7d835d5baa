//! Tenants of the default installation, which serves the whole cluster. This file has the fixture,
//! and each module tests one way in which a tenant must not affect another.

mod hostile;
mod karpenter;
mod majority;
mod strangers;
mod token;

use std::fs::File;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use rustix::thread::move_into_link_name_space;
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, Reply, Request};
use slimfaas_tests::http1::{Answer, Connection};
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::{report, tools};

use super::actor::Actor;
use super::agents::Agents;
use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::Fixture;
use super::pods::PodInfo;

/// The chart's defaults with the images of the tests, and with one gateway instead of three, so that
/// every call meets the gateway whose state a test has waited for.
const DEFAULT_VALUES: &str = "clusterWide=true,replicas=1,image.tag=dev,agent.image.tag=dev";
/// The label by which a namespace opts in.
const SERVED: &str = "slimfaas.io/served-by=default";
const RESTRICTED: &str = "pod-security.kubernetes.io/enforce=restricted";
/// The port of the example function.
const PORT: u16 = 8080;
/// Maximum wait for a response, which may include a wake on a busy machine.
const CALL_TIMEOUT: Duration = Duration::from_secs(90);

/// The README's installation: gateways for all namespaces, and an agent on each node. It has the
/// cluster to itself, because it would serve the groups of other tests. Dropping it uninstalls it.
struct ClusterWide {
    /// The gateway's namespace. Its calls come from a node, so they are external.
    gateway: Fixture,
    agents: Agents,
    chart: Renderer,
    test: String,
}

impl ClusterWide {
    /// Installs the chart with these further `--set` values, and runs `scenario` once it is ready.
    /// Adds the logs of the gateway and the agents to a failure.
    fn test(name: &str, values: &[&str], scenario: impl FnOnce(&Self) -> Result<()>) -> Result<()> {
        let Some(agents) = Agents::reserve(name, ClusterAccess::Exclusive) else {
            return Ok(());
        };
        let mut installation = Self {
            gateway: new_namespace(name)?,
            agents,
            chart: Renderer::find()?,
            test: name.to_owned(),
        };

        installation
            .install(values)
            .and_then(|()| scenario(&installation))
            .with_context(|| installation.gateway.gateway_logs() + &installation.agents.logs())
    }

    fn install(&mut self, values: &[&str]) -> Result<()> {
        // The chart creates this namespace, and other tests leave one behind.
        self.delete_agents_namespace()?;
        self.upgrade(values)?;

        self.gateway.address = self.gateway.service_address("slimfaas", 5000)?;
        self.agents.wait_ready()?;
        wait("the gateway is ready", TIMEOUT, || {
            Ok((self.gateway.call("/ready")?.status == 200).then_some(()))
        })
    }

    /// Runs `helm upgrade --install` with only these further values, and waits for no pod.
    fn upgrade(&self, values: &[&str]) -> Result<()> {
        let values = [&[DEFAULT_VALUES], values].concat();
        self.chart.install(&self.gateway.namespace, &values)
    }

    /// Runs `helm uninstall` with its hooks.
    fn uninstall(&self) -> Result<()> {
        self.chart.uninstall(&self.gateway.namespace)
    }

    /// Creates a tenant whose namespace has opted in by the label.
    fn served_tenant(&self, name: &str) -> Result<NamespaceTenant> {
        self.tenant(name, &[RESTRICTED, SERVED])
    }

    /// Creates a tenant whose namespace has not opted in.
    fn unserved_tenant(&self, name: &str) -> Result<NamespaceTenant> {
        self.tenant(name, &[RESTRICTED])
    }

    fn tenant(&self, name: &str, labels: &[&str]) -> Result<NamespaceTenant> {
        let mut admin = new_namespace(&format!("{}-{name}", self.test))?;
        admin.address = self.gateway.address;
        admin.kubectl(&[&["label", "namespace", &admin.namespace], labels].concat())?;

        let user = format!("--user={}", admin.namespace);
        admin.kubectl(&[
            "create",
            "rolebinding",
            "tenant",
            "--clusterrole=edit",
            &user,
        ])?;
        wait("the namespace can have pods", TIMEOUT, || {
            admin.get("serviceaccount", "default").map(Some)
        })?;
        Ok(NamespaceTenant {
            admin,
            cgroup: self.agents.cgroup.clone(),
        })
    }

    /// Runs the `slimfaas` command as the cluster's administrator, and returns its output.
    fn slimfaas(&self, arguments: &[&str]) -> Result<String> {
        let output = Command::new(tools::gateway_binary()?)
            .args(arguments)
            .args(["--namespace", &self.gateway.namespace])
            .output()?;
        ensure!(output.status.success(), "{arguments:?}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    fn delete_agents_namespace(&self) -> Result<()> {
        let deletion = ["delete", "--ignore-not-found", "namespace/slimfaas-agents"];
        self.gateway.kubectl(&deletion).map(drop)
    }
}

impl Drop for ClusterWide {
    fn drop(&mut self) {
        // The next test could install no agents while their namespace is terminating.
        let removed = self
            .chart
            .uninstall_with(&self.gateway.namespace, &["--no-hooks"])
            .and_then(|()| self.delete_agents_namespace());
        if let Err(error) = removed {
            report::line(format_args!("failed to uninstall: {error:#}"));
        }
    }
}

fn new_namespace(name: &str) -> Result<Fixture> {
    Fixture::empty(name, ClusterAccess::Held)?.context("the cluster does not respond")
}

/// A user with the role `edit` in one namespace, which enforces the Pod Security level
/// `restricted`. The user has the name of the namespace. Dropping the tenant deletes the namespace.
struct NamespaceTenant {
    /// The cluster administrator's access to the namespace.
    admin: Fixture,
    cgroup: PathBuf,
}

impl NamespaceTenant {
    fn namespace(&self) -> &str {
        &self.admin.namespace
    }

    /// Returns the name by which the gateway knows a function of this tenant.
    fn qualified(&self, function: &str) -> String {
        format!("{function}.{}", self.namespace())
    }

    /// Runs kubectl as the tenant.
    fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        self.admin
            .kubectl(&[&["--as", self.namespace()], arguments].concat())
    }

    /// Applies objects as the tenant.
    fn apply(&self, objects: &[Value]) -> Result<()> {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        let arguments = [
            "apply",
            "--server-side",
            "--validate=false",
            "--filename=-",
            "--namespace",
            self.namespace(),
            "--as",
            self.namespace(),
        ];
        let cluster = &self.admin.cluster;
        cluster.run(&arguments, Some(&list.to_string())).map(drop)
    }

    /// Starts a pod, and returns a client in it.
    fn client(&self, name: &str) -> Result<PodClient> {
        self.apply(&[pod(name)])?;
        self.enter(name)
    }

    /// Waits for a ready pod with the label `app`, and returns a client in it.
    fn enter(&self, app: &str) -> Result<PodClient> {
        let pod = self.ready_pod(app)?;
        Ok(PodClient {
            actor: Mutex::new(pod.enter(&self.cgroup)?),
            gateway: self.admin.address,
            pod,
        })
    }

    /// Waits for a ready pod with the label `app`, and answers on a further port of it by `script`.
    fn serve(
        &self,
        app: &str,
        port: u16,
        script: impl Fn(&Request) -> Reply + Send + Sync + 'static,
    ) -> Result<Backend> {
        let pod = self.ready_pod(app)?;
        let (_, network) = pod.container(&self.cgroup)?;
        let listening = std::thread::spawn(move || {
            move_into_link_name_space(File::open(network)?.as_fd(), None)?;
            Backend::start_at(pod.at(port), script)
        });
        listening.join().expect("listening does not panic")
    }

    fn ready_pod(&self, app: &str) -> Result<PodInfo> {
        wait(&format!("a pod of {app} is ready"), TIMEOUT, || {
            let pods = self.admin.list("pods", &format!("app={app}"))?;
            Ok(pods.iter().filter_map(PodInfo::of).find(|pod| pod.ready))
        })
    }
}

/// Opens connections that have the address and the identity of a pod. Drop it before you wait for
/// the deletion of the pod, whose cgroup it keeps in use.
struct PodClient {
    pod: PodInfo,
    actor: Mutex<Actor>,
    gateway: SocketAddr,
}

impl PodClient {
    fn connect(&self, address: SocketAddr) -> Result<TcpStream> {
        let mut actor = self.actor.lock().expect("no thread panicked");
        let lent = actor.send(&format!("lend {address}"))?;
        let (id, descriptor) = lent.split_once(' ').context("the pod has ended")?;

        // The copy stays in the cgroup and the network namespace in which the socket was created.
        let id = Pid::from_raw(id.parse()?).context("a process id is positive")?;
        let process = pidfd_open(id, PidfdFlags::empty())?;
        let socket = pidfd_getfd(process, descriptor.parse()?, PidfdGetfdFlags::empty())?;
        actor.send("close")?;
        Ok(socket.into())
    }

    fn get(&self, path: &str) -> Result<Answer> {
        self.request("GET", path, &[], "")
    }

    /// Sends a request to the gateway's Service. Each of `headers` has the form `name: value`.
    fn request(&self, method: &str, path: &str, headers: &[&str], body: &str) -> Result<Answer> {
        self.send(self.gateway, &http_request(method, path, headers, body))?
            .answer()
    }

    /// Sends `request` on a new connection, and does not wait for the response.
    fn send(&self, address: SocketAddr, request: &str) -> Result<Connection> {
        let mut connection = Connection::over(self.connect(address)?, CALL_TIMEOUT)?;
        connection.send(request)?;
        Ok(connection)
    }
}

/// Formats a request, whose host is the gateway unless `headers` name another.
fn http_request(method: &str, path: &str, headers: &[&str], body: &str) -> String {
    let mut head = format!("{method} {path} HTTP/1.1\r\n");
    if !headers.iter().any(|header| header.starts_with("host:")) {
        head += "host: slimfaas\r\n";
    }
    for header in headers {
        head += &format!("{header}\r\n");
    }
    format!("{head}content-length: {}\r\n\r\n{body}", body.len())
}

/// Returns a pod of the example function that `restricted` admits, with the label `app`.
fn pod(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {
            "terminationGracePeriodSeconds": 1,
            "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [{
                "name": "main",
                "image": "slimfaas-example:dev",
                "imagePullPolicy": "Never",
                "env": [{"name": "FUNCTION_NAME", "value": name}],
                "ports": [{"containerPort": PORT}],
                "readinessProbe": {
                    "httpGet": {"path": "/health", "port": PORT},
                    "periodSeconds": 1,
                    "timeoutSeconds": 10,
                },
                "securityContext": {
                    "allowPrivilegeEscalation": false,
                    "capabilities": {"drop": ["ALL"]},
                },
            }],
        },
    })
}

/// Returns a Deployment of [`pod`], with these annotations on its template.
fn deployment(name: &str, replicas: u32, annotations: &[(&str, &str)]) -> Value {
    let annotations: Value = annotations.iter().copied().collect();
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}, "annotations": annotations},
                "spec": pod(name)["spec"],
            },
        },
    })
}

/// Returns a Service for the pods of [`deployment`], on [`PORT`].
fn service(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name},
        "spec": {"selector": {"app": name}, "ports": [{"name": "http", "port": PORT}]},
    })
}
