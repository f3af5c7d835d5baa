//! The agent as a process, between an API server and the kernel.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_agent::kernel::attached_programs;
use slimfaas_tests::api_server::{ALL_NAMESPACES, ApiServer, SERVED_LABEL, pod};
use slimfaas_tests::http1;
use slimfaas_tests::process::{Scratch, Server, free_address};
use slimfaas_tests::tools::agent_binary;
use slimfaas_tests::wait::wait_until;

use super::actor::Actor;
use super::fixture::{Fixture, with_fixture};
use super::gateway::FakeGateway;
use super::lifetime::Bpffs;
use super::network::Network;

/// Name and UID of the agents' own objects.
const AGENT: &str = "slimfaas-agent";
/// Ports of the private function: an undeclared one, its scrape port, and an exempted one.
const PORTS: [u16; 3] = [8080, 9090, 7070];
/// The end of the name of a Job that a CronJob has created.
const SCHEDULED_TIME: &str = "-29460960";
/// Timeout for a change to be in force.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Creates the cgroup of a pod's container, as a kubelet does.
pub(super) fn container(node: &Path, uid: &str) -> Result<PathBuf> {
    let cgroup = node.join(format!("kubepods/burstable/pod{uid}/container"));
    fs::create_dir_all(&cgroup)?;
    Ok(cgroup)
}

pub(super) struct AgentSetup {
    pub(super) dir: Scratch,
    bpffs: Bpffs,
    pub(super) node: PathBuf,
    pub(super) api: ApiServer,
}

impl AgentSetup {
    pub(super) fn new(node: PathBuf) -> Result<Self> {
        let (dir, api) = (Scratch::new("agent")?, ApiServer::start()?);
        fs::write(dir.path().join("kubeconfig"), api.kubeconfig())?;
        for kind in ["daemonsets", "serviceaccounts"] {
            api.add_object(kind, json!({"metadata": {"name": AGENT, "uid": AGENT}}));
        }
        Ok(Self {
            bpffs: Bpffs::mount()?,
            dir,
            node,
            api,
        })
    }

    /// Adds an installation in `faas` with authority over `shop`, and its gateway on another node.
    pub(super) fn add_gateway(&self, address: SocketAddr) {
        self.api.install("faas", &[ALL_NAMESPACES]);
        self.annotate_namespace("shop", &json!({}));

        let mut gateway = pod("remote-gateway", "faas", "StatefulSet", "slimfaas");
        gateway["spec"] = json!({
            "nodeName": "n2", "serviceAccountName": "slimfaas",
            "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": address.port()}]}],
        });
        gateway["status"]["podIP"] = address.ip().to_string().into();
        self.api.add_object("pods", gateway);
    }

    /// Replaces the annotations of a Namespace. Only `shop` has the label of the installation.
    pub(super) fn annotate_namespace(&self, name: &str, annotations: &Value) {
        let labels = json!({SERVED_LABEL: (name == "shop").to_string()});
        let metadata =
            json!({"name": name, "uid": name, "labels": labels, "annotations": annotations});
        self.api
            .add_object("namespaces", json!({"metadata": metadata}));
    }

    /// Starts an agent, and waits until it has attached its programs.
    pub(super) fn start_agent_with(&self, options: &[&str]) -> Result<Server> {
        let mut command = Command::new(agent_binary()?);
        command.env("SLIMFAAS_CGROUP", &self.node);
        self.start_agent_by(command, options)
    }

    /// Like [`Self::start_agent_with`], by a command that ends with the agent's executable.
    pub(super) fn start_agent_by(&self, mut command: Command, options: &[&str]) -> Result<Server> {
        let status = free_address()?;
        command
            .env("KUBECONFIG", self.dir.path().join("kubeconfig"))
            .args(["run", "--node", "n1", "--listen"])
            .arg(status.to_string())
            .arg("--pins")
            .arg(self.bpffs.pins())
            .args(options);
        let agent = Server::start("agent", &mut command, status, self.dir.path())?;
        wait("the agent attaches", || {
            Ok(agent.output().contains("enforcing identity"))
        })
        .with_context(|| agent.output())?;
        Ok(agent)
    }

    /// Returns the agent's command, which inherits `SLIMFAAS_PROGRAMS`.
    fn command(&self) -> Result<Command> {
        let mut command = Command::new(agent_binary()?);
        command.env("KUBECONFIG", self.dir.path().join("kubeconfig"));
        Ok(command)
    }
}

pub(super) fn wait(what: &str, is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    wait_until(what, TIMEOUT, is_done)
}

/// Returns whether a connection to the private function succeeds. Over loopback, the handshake
/// needs no other process.
pub(super) fn reaches(from: &mut Actor, port: u16) -> Result<bool> {
    loop {
        // A stalled actor may make no attempt.
        let counts = from.send(&format!("knock 127.0.0.1:{port} 30"))?;
        if !counts.starts_with("0 ") {
            return Ok(!counts.ends_with(" 0"));
        }
    }
}

/// A node with the private function `shop/orders`, and the gateway that serves it.
struct Shop {
    listeners: Vec<Actor>,
    setup: AgentSetup,
    network: Network,
    gateway: FakeGateway,
}

impl Shop {
    fn open(fixture: &Fixture) -> Result<Self> {
        let (setup, gateway) = (
            AgentSetup::new(fixture.cgroup("node")?)?,
            FakeGateway::start()?,
        );
        setup.add_gateway(gateway.address);
        let mut shop = Self {
            listeners: Vec::new(),
            setup,
            network: fixture.network("n")?,
            gateway,
        };
        let annotations = json!({
            "SlimFaas/Function": "true", "SlimFaas/DefaultVisibility": "Private",
            "SlimFaas/OpenPorts": "7070", "SlimFaas/AllowedCallers": "backup/*,tools/debugger",
            "SlimFaas/ExcludeDeploymentsFromVisibilityPrivate": "tracker", "prometheus.io/port": "9090",
        });
        for port in PORTS {
            let mut listener = shop.start("shop/orders", annotations.clone())?;
            listener.send(&format!("listen 127.0.0.1:{port}"))?;
            listener.send("serve")?;
            shop.listeners.push(listener);
        }
        Ok(shop)
    }

    /// Starts a process in the pod of `namespace/name`, which runs as the ServiceAccount `name`.
    fn start(&self, workload: &str, annotations: Value) -> Result<Actor> {
        let (namespace, name) = workload
            .split_once('/')
            .context("the workload has no namespace")?;
        let uid = format!("{namespace:0<18}{name:0<18}");
        let is_scheduled = name.ends_with(SCHEDULED_TIME);
        let kind = if is_scheduled { "Job" } else { "StatefulSet" };
        let mut pod = pod(&uid, namespace, kind, name);
        pod["metadata"]["annotations"] = annotations;
        pod["spec"]["serviceAccountName"] = name.into();
        self.setup.api.add_object("pods", pod);
        Actor::start(&self.network.name, &container(&self.setup.node, &uid)?)
    }

    /// Returns a check that an outsider is rejected and an insider is not.
    fn privacy_check(&self) -> Result<impl FnMut(&str) -> Result<()> + use<>> {
        let (mut web, mut thief) = (
            self.start("shop/web", json!({}))?,
            self.start("bank/thief", json!({}))?,
        );
        Ok(move |when: &str| {
            ensure!(
                !reaches(&mut thief, PORTS[0])?,
                "an outsider connects {when}"
            );
            wait(&format!("an insider connects {when}"), || {
                reaches(&mut web, PORTS[0])
            })
        })
    }

    /// Enables the kernel's log, and waits until it shows a denial.
    fn await_logged_denial(&self, agent: &Server) -> Result<()> {
        let metadata =
            json!({"name": AGENT, "uid": AGENT, "annotations": {"slimfaas.io/kernel-log": "true"}});
        self.setup
            .api
            .add_object("daemonsets", json!({"metadata": metadata}));
        let mut thief = self.start("bank/thief", json!({}))?;
        wait("the denial is logged", || {
            Ok(!reaches(&mut thief, PORTS[0])?
                && agent.output().contains("to port 8080: other_namespace"))
        })
    }
}

#[test]
fn guards_follow_annotations_and_authority() {
    with_fixture("guards_follow_annotations", |fixture| {
        let shop = Shop::open(fixture)?;
        shop.setup.api.install("evil", &["evil"]);
        let (all, exempted) = ([true; 3], [false, false, true]);
        let cases = [
            ("shop/web", json!({}), all),
            ("faas/slimfaas", json!({}), all),
            ("backup/any", json!({}), all),
            ("tools/debugger", json!({}), all),
            ("monitoring/prometheus", json!({}), [false, true, true]),
            ("tools/other", json!({}), exempted),
            ("faas/other", json!({}), exempted),
            ("evil/slimfaas", json!({}), exempted),
            ("shop/tracker", json!({}), exempted),
            ("shop/report-29460960", json!({}), all),
            ("shop/tracker-29460960", json!({}), exempted),
            (
                "shop/ingress",
                json!({"SlimFaas/DefaultTrust": "Untrusted"}),
                exempted,
            ),
        ];
        let callers = cases
            .iter()
            .map(|(name, annotations, _)| shop.start(name, annotations.clone()));
        let callers = callers.collect::<Result<Vec<_>>>()?;
        let agent = shop.setup.start_agent_with(&[])?;
        for ((name, _, expected), mut caller) in cases.into_iter().zip(callers) {
            for (port, is_allowed) in PORTS.into_iter().zip(expected) {
                if is_allowed {
                    wait(&format!("{name} reaches {port}"), || {
                        reaches(&mut caller, port)
                    })?;
                } else {
                    ensure!(!reaches(&mut caller, port)?, "{name} reaches {port}");
                }
            }
        }
        let mut hostile = shop.start("evil/slimfaas", json!({}))?;
        wait("the gateway learns the denied workload", || {
            let mut denials = shop
                .gateway
                .reports()
                .into_iter()
                .flat_map(|report| report.denials);
            let is_named = denials
                .any(|denial| denial.function == "orders" && denial.caller == "evil/slimfaas");
            Ok(!reaches(&mut hostile, PORTS[0])? && is_named)
        })?;
        ensure!(
            !agent.output().contains("dropped a connection"),
            "the kernel's log is on by default"
        );
        shop.await_logged_denial(&agent)?;
        shop.setup.api.delete("serviceaccounts", "faas");
        wait("deleting the installation removes the guard", || {
            reaches(&mut hostile, PORTS[0])
        })
    });
}

#[test]
fn guards_survive_revocation_and_restarts_until_uninstall() {
    with_fixture("guards_survive_revocation", |fixture| {
        let shop = Shop::open(fixture)?;
        let (setup, mut check) = (&shop.setup, shop.privacy_check()?);
        let mut gateway = shop.start("faas/slimfaas", json!({}))?;
        let agent = setup.start_agent_with(&[])?;
        wait("the gateway connects", || reaches(&mut gateway, PORTS[0]))?;
        setup.api.install("faas", &[]);
        wait("the gateway loses its authority", || {
            Ok(!reaches(&mut gateway, PORTS[0])?)
        })?;
        check("without the RoleBinding")?;
        agent.kill()?;
        check("after a crash")?;
        let mut agent = setup.start_agent_with(&[])?;
        check("after a restart without the RoleBinding")?;
        agent.terminate(TIMEOUT)?;
        check("after SIGTERM")?;

        let earlier = setup.api.requests().len();
        let mut agent = setup.start_agent_with(&[])?;
        // A watch follows the list, so the agent has then seen both objects.
        let is_own_watch = |target: &&String| {
            target.contains("/slimfaas-agents/")
                && !target.contains("/secrets")
                && target.contains("watch=true")
        };
        wait("the agent knows its objects", || {
            Ok(setup.api.requests()[earlier..]
                .iter()
                .filter(is_own_watch)
                .count()
                >= 2)
        })?;
        setup.api.delete("daemonsets", AGENT);
        setup.api.delete("serviceaccounts", AGENT);
        wait("the agent sees a deletion", || {
            Ok(agent
                .output()
                .contains("an object of the agents was deleted"))
        })?;
        ensure!(agent.terminate(TIMEOUT)?.success(), "{}", agent.output());
        let attached =
            attached_programs(&setup.node)? + attached_programs(&setup.node.join("kubepods"))?;
        ensure!(
            attached == 0 && !setup.bpffs.pins().try_exists()?,
            "{attached} programs: {}",
            agent.output()
        );
        wait("the pod is open", || reaches(&mut gateway, PORTS[0]))
    });
}

#[test]
fn a_deleted_role_binding_ends_the_authority_of_a_gateway() {
    with_fixture("a_deleted_role_binding", |fixture| {
        let shop = Shop::open(fixture)?;
        let api = &shop.setup.api;
        let binding = json!({
            "metadata": {"name": "slimfaas-faas", "uid": "binding"},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "slimfaas-faas"},
            "subjects": [{"kind": "ServiceAccount", "name": "slimfaas", "namespace": "faas"}],
        });
        api.add_object("clusterrolebindings", binding);
        let mut gateway = shop.start("faas/slimfaas", json!({}))?;
        let _agent = shop.setup.start_agent_with(&[])?;
        wait("the gateway connects", || reaches(&mut gateway, PORTS[0]))?;

        // The ServiceAccount does not change, and no routine review is due before the timeout.
        api.authorize("faas", &[]);
        api.delete("clusterrolebindings", "binding");
        wait("the gateway loses its authority", || {
            Ok(!reaches(&mut gateway, PORTS[0])?)
        })
    });
}

#[test]
fn an_uninstall_needs_no_watch_and_no_running_agent() {
    with_fixture("an_uninstall_needs_no_watch", |fixture| {
        let shop = Shop::open(fixture)?;
        let setup = &shop.setup;
        let mut thief = shop.start("bank/thief", json!({}))?;

        // A crashed agent leaves its programs to the pod that replaces it.
        setup.start_agent_with(&[])?.kill()?;
        ensure!(!reaches(&mut thief, PORTS[0])?, "the guard has ended");
        let address = free_address()?;
        let mut detach = setup.command()?;
        detach.args([
            "detach",
            "--stay",
            "--listen",
            &address.to_string(),
            "--pins",
        ]);
        detach.arg(setup.bpffs.pins());
        let mut cleaner = Server::start("detach", &mut detach, address, setup.dir.path())?;
        ensure!(http1::get(address, "/ready")?.status == 200);
        ensure!(
            !setup.bpffs.pins().try_exists()?,
            "ready before the cleanup"
        );
        wait("the pod is open", || reaches(&mut thief, PORTS[0]))?;
        ensure!(cleaner.terminate(TIMEOUT)?.success());

        // A running agent learns of the uninstall although its watches deliver nothing.
        let mut agent = setup.start_agent_with(&[])?;
        setup.api.stall_watches();
        let container = json!({"name": "agent", "command": ["slimfaas-agent", "detach", "--stay"]});
        let set = json!({
            "metadata": {"name": AGENT, "uid": AGENT},
            "spec": {"selector": {}, "template": {"spec": {"containers": [container]}}},
        });
        setup.api.add_object("daemonsets", set);
        ensure!(agent.terminate(TIMEOUT)?.success(), "{}", agent.output());
        ensure!(!setup.bpffs.pins().try_exists()?, "{}", agent.output());
        wait("the pod is open", || reaches(&mut thief, PORTS[0]))
    });
}

#[test]
fn a_dead_watch_or_agent_holds_new_pods_only_for_the_configured_time() {
    with_fixture("a_dead_watch_or_agent_holds", |fixture| {
        let shop = Shop::open(fixture)?;
        let mut thief = shop.start("bank/thief", json!({}))?;
        let listen = |workload: &str, port: u16| -> Result<Actor> {
            let mut server = shop.start(workload, json!({}))?;
            server.send(&format!("listen 127.0.0.1:{port}"))?;
            server.send("serve")?;
            Ok(server)
        };

        let strict = shop.setup.start_agent_with(&["--hold-seconds", "86400"])?;
        strict.kill()?;
        let _held = listen("blog/held", 8001)?;
        ensure!(!reaches(&mut thief, 8001)?, "the strict hold is open");

        let agent = shop.setup.start_agent_with(&["--hold-seconds", "2"])?;
        wait("the pod is classified", || reaches(&mut thief, 8001))?;
        shop.setup.api.stall_watches();
        let _unreported = listen("blog/unreported", 8002)?;
        wait("a pod opens without a watch", || reaches(&mut thief, 8002))?;
        wait("the agent warns", || {
            Ok(agent.output().contains("opened new pods"))
        })?;

        agent.kill()?;
        let _unseen = listen("blog/unseen", 8003)?;
        wait("a pod opens without an agent", || reaches(&mut thief, 8003))?;
        ensure!(!reaches(&mut thief, PORTS[0])?, "a known guard has ended");
        Ok(())
    });
}

#[test]
fn guards_survive_rotation_and_loss_of_the_secret() {
    with_fixture("guards_survive_rotation", |fixture| {
        let shop = Shop::open(fixture)?;
        let (api, mut check) = (&shop.setup.api, shop.privacy_check()?);
        let _agent = shop.setup.start_agent_with(&[])?;
        let secret = || api.secrets().pop().unwrap_or_default();
        let first = secret();
        let rotation = shop
            .setup
            .command()?
            .args(["rotate-key", "--step-seconds", "0"])
            .output()?;
        ensure!(rotation.status.success(), "{rotation:?}");
        check("after a rotation")?;
        let mut replaced = secret();
        let current = replaced["data"]["current"].clone();
        ensure!(current != first["data"]["current"]);
        ensure!(replaced["data"] == json!({"salt": first["data"]["salt"], "current": current}));
        replaced["data"]["salt"] = first["data"]["current"].clone();
        api.add_object("secrets", replaced.clone());
        api.delete(
            "secrets",
            replaced["metadata"]["uid"]
                .as_str()
                .context("the Secret has no UID")?,
        );
        wait("the Secret is restored", || {
            let is_restored = secret()["data"] == replaced["data"];
            check("after the Secret was replaced and deleted").map(|()| is_restored)
        })
    });
}

#[test]
fn own_pods_are_classified_without_the_list_of_all_pods() {
    with_fixture("own_pods_are_classified", |fixture| {
        let shop = Shop::open(fixture)?;
        let setup = &shop.setup;
        let mut check = shop.privacy_check()?;
        let mut neighbour = shop.start("shop/neighbour", json!({}))?;
        let listen = |workload: &str, annotations: Value, port: u16| -> Result<Actor> {
            let mut server = shop.start(workload, annotations)?;
            server.send(&format!("listen 127.0.0.1:{port}"))?;
            server.send("serve")?;
            Ok(server)
        };

        let earlier = setup.start_agent_with(&["--hold-seconds", "3600"])?;
        earlier.kill()?;
        let private = json!({"SlimFaas/Function": "true", "SlimFaas/DefaultVisibility": "Private"});
        let _private = listen("shop/ledger", private, 8001)?;
        let _ordinary = listen("blog/web", json!({}), 8002)?;
        ensure!(!reaches(&mut neighbour, 8002)?, "a new pod is not held");

        // The selector of the pods of other nodes.
        setup.api.fail_requests(Some("spec.nodeName%21%3D"));
        setup.api.reject_streaming_lists();
        let status = free_address()?;
        let mut command = setup.command()?;
        command.args(["run", "--node", "n1", "--listen", &status.to_string()]);
        command.arg("--cgroup").arg(&setup.node);
        command.arg("--pins").arg(setup.bpffs.pins());
        let agent = Server::start("second-agent", &mut command, status, setup.dir.path())?;

        wait("the ordinary pod opens", || reaches(&mut neighbour, 8002))?;
        ensure!(!reaches(&mut neighbour, 8001)?, "the private pod is open");
        check("while the agent lists")?;
        ensure!(
            !agent.output().contains("enforcing identity"),
            "the list has not failed"
        );

        setup.api.fail_requests(None);
        wait("the private pod admits its namespace", || {
            reaches(&mut neighbour, 8001)
        })?;
        check("after the list")
    });
}
