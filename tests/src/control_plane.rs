//! A real etcd and kube-apiserver for one test, with RBAC, tokens and admission policies. There are
//! no controllers and no kubelets, so no pod runs. `release` runs a gateway and an agent against it.

mod release;

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

pub use self::release::{Agent, Release};
use crate::process::{Scratch, Server, free_address};
use crate::tools;
use crate::wait::Wait;

/// The token of a member of `system:masters`.
pub const ADMIN_TOKEN: &str = "administrator";
/// The node of the agent, and of ready pods that name no other.
pub const NODE: &str = "node-1";

/// Time for a process to get ready on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(300);

/// Dropping it ends the processes and removes their files, in the order of the fields.
pub struct ControlPlane {
    api_server: Server,
    _etcd: Server,
    scratch: Scratch,
}

impl ControlPlane {
    /// Starts both processes on loopback, and waits until the API server is ready.
    pub fn start() -> Result<Self> {
        Self::start_with(&[])
    }

    /// Like [`Self::start`], with further `options` of the API server.
    pub fn start_with(options: &[&str]) -> Result<Self> {
        let scratch = Scratch::new("control-plane")?;
        let etcd = start_etcd(scratch.path())?;
        let plane = Self {
            api_server: start_api_server(scratch.path(), &etcd, options)?,
            _etcd: etcd,
            scratch,
        };

        plane.write_kubeconfig("admin", ADMIN_TOKEN)?;
        Wait::new("a ready API server", START_TIMEOUT)
            .pausing(Duration::from_millis(250)..=Duration::from_secs(1))
            .retrying_errors()
            .until(|| {
                let (status, _) = plane.request(ADMIN_TOKEN, "GET", "/readyz", None)?;
                Ok(status == 200)
            })
            .with_context(|| plane.api_server.output())?;
        Ok(plane)
    }

    /// Sends a request, and returns the status and the body of the response. The body of a `PATCH`
    /// is a JSON patch if it is an array, and otherwise a merge patch.
    pub fn request(
        &self,
        token: &str,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(u16, String)> {
        let content_type = match (method, body) {
            ("PATCH", Some(Value::Array(_))) => "json-patch+json",
            ("PATCH", _) => "merge-patch+json",
            _ => "json",
        };

        // The API server indents its responses for curl's own user agent.
        let mut curl = Command::new(tools::find("curl")?);
        curl.args(["--silent", "--show-error", "--insecure", "--noproxy", "*"])
            .args(["--user-agent", "test", "--write-out", "\n%{http_code}"])
            .args(["--request", method, "--oauth2-bearer", token, "--header"])
            .arg(format!("content-type: application/{content_type}"))
            .arg(format!("https://{}{path}", self.api_server.address));
        if body.is_some() {
            curl.args(["--data-binary", "@-"]);
        }

        let response = output(&mut curl, &body.map(Value::to_string).unwrap_or_default())?;
        let (text, status) = response.rsplit_once('\n').context("no status")?;
        Ok((status.parse()?, text.to_owned()))
    }

    fn administer(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
        let (status, text) = self.request(ADMIN_TOKEN, method, path, body)?;
        ensure!(status < 300, "{method} {path}: {status} {text:.1000}");
        Ok(serde_json::from_str(&text)?)
    }

    pub fn get(&self, path: &str) -> Result<Value> {
        self.administer("GET", path, None)
    }

    pub fn create(&self, object: &Value) -> Result<Value> {
        self.administer("POST", &collection_path(object), Some(object))
    }

    pub fn patch(&self, path: &str, patch: &Value) -> Result<Value> {
        self.administer("PATCH", path, Some(patch))
    }

    /// Deletes an object without a grace period, since no kubelet would confirm the end of a pod.
    pub fn delete(&self, path: &str) -> Result<Value> {
        self.administer("DELETE", path, Some(&json!({"gracePeriodSeconds": 0})))
    }

    pub fn create_namespace(&self, name: &str, annotations: &Value) -> Result<Value> {
        let metadata = json!({"name": name, "annotations": annotations});
        self.create(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}))
    }

    /// Creates a pod with the status that a kubelet reports once it is ready.
    pub fn create_ready_pod(&self, pod: &Value, ip: &str) -> Result<Value> {
        let mut pod = pod.clone();
        if pod["spec"]["nodeName"].is_null() {
            pod["spec"]["nodeName"] = json!(NODE);
        }
        let pod = self.create(&pod)?;

        let mut statuses = Vec::new();
        for container in pod["spec"]["containers"].as_array().into_iter().flatten() {
            statuses.push(json!({
                "name": container["name"], "ready": true, "started": true, "state": {"running": {}},
            }));
        }
        let conditions =
            ["Ready", "ContainersReady"].map(|kind| json!({"type": kind, "status": "True"}));
        let status = json!({"status": {
            "phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}],
            "conditions": conditions, "containerStatuses": statuses,
        }});
        self.patch(&format!("{}/status", object_path(&pod)), &status)
    }

    /// Issues a token of a ServiceAccount.
    pub fn token(&self, namespace: &str, account: &str) -> Result<String> {
        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token");
        let request = json!({"spec": {"expirationSeconds": 86_400}});
        let issued = self.administer("POST", &path, Some(&request))?;
        Ok(text(&issued["status"]["token"]).to_owned())
    }

    /// Runs kubectl as the administrator, and returns its output.
    pub fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        let mut kubectl = Command::new(tools::find("kubectl")?);
        kubectl
            .args(arguments)
            .env("KUBECONFIG", self.kubeconfig())
            .env("KUBECACHEDIR", self.scratch.path().join("kubectl"));
        output(&mut kubectl, "")
    }

    /// Returns the administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.scratch.path().join("admin.kubeconfig")
    }

    /// Writes a kubeconfig with a `token`, and returns its path.
    pub fn write_kubeconfig(&self, name: &str, token: &str) -> Result<PathBuf> {
        let server = format!("https://{}", self.api_server.address);
        let cluster = json!({"server": server, "insecure-skip-tls-verify": true});
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": name,
            "clusters": [{"name": name, "cluster": cluster}],
            "users": [{"name": name, "user": {"token": token}}],
            "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
        });

        let path = self.scratch.path().join(format!("{name}.kubeconfig"));
        fs::write(&path, config.to_string())?;
        Ok(path)
    }
}

/// Returns the path at which an object is created.
pub fn collection_path(object: &Value) -> String {
    let root = match text(&object["apiVersion"]) {
        "v1" => "/api/v1".to_owned(),
        version => format!("/apis/{version}"),
    };
    let kind = text(&object["kind"]).to_lowercase();
    let plural = match kind.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None if kind.ends_with('s') => format!("{kind}es"),
        None => format!("{kind}s"),
    };

    match object["metadata"]["namespace"].as_str() {
        Some(namespace) => format!("{root}/namespaces/{namespace}/{plural}"),
        None => format!("{root}/{plural}"),
    }
}

/// Returns the path of an existing object.
pub fn object_path(object: &Value) -> String {
    let name = text(&object["metadata"]["name"]);
    format!("{}/{name}", collection_path(object))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn start_etcd(dir: &Path) -> Result<Server> {
    let address = free_address()?;
    let mut etcd = Command::new(tools::find("etcd")?);
    etcd.current_dir(dir)
        .args(["--unsafe-no-fsync", "--quota-backend-bytes=8000000000"])
        .arg(format!("--listen-client-urls=http://{address}"))
        .arg(format!("--advertise-client-urls=http://{address}"))
        .arg(format!("--listen-peer-urls=http://{}", free_address()?));
    Server::start("etcd", &mut etcd, address, dir)
}

fn start_api_server(dir: &Path, etcd: &Server, options: &[&str]) -> Result<Server> {
    let key = rcgen::KeyPair::generate()?;
    fs::write(dir.join("accounts.key"), key.serialize_pem())?;
    fs::write(dir.join("accounts.pub"), key.public_key_pem())?;
    fs::write(
        dir.join("tokens.csv"),
        format!("{ADMIN_TOKEN},admin,admin,system:masters\n"),
    )?;

    let address = free_address()?;
    let mut server = Command::new(tools::find("kube-apiserver")?);
    server
        .current_dir(dir)
        .arg(format!("--etcd-servers=http://{}", etcd.address))
        .arg(format!("--secure-port={}", address.port()))
        .args([
            "--bind-address=127.0.0.1",
            "--advertise-address=192.0.2.1",
            "--endpoint-reconciler-type=none",
            "--cert-dir=.",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-account-key-file=accounts.pub",
            "--service-account-signing-key-file=accounts.key",
            "--allow-privileged=true",
            // These wait for controllers.
            "--disable-admission-plugins=ServiceAccount,StorageObjectInUseProtection",
        ])
        .args(options);
    Server::start("kube-apiserver", &mut server, address, dir)
}

/// Runs a command that reads all its `input` before it writes, and returns its output.
fn output(command: &mut Command, input: &str) -> Result<String> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    child
        .stdin
        .take()
        .context("no stdin")?
        .write_all(input.as_bytes())?;

    let output = child.wait_with_output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {stderr}");
    Ok(String::from_utf8(output.stdout)?)
}
