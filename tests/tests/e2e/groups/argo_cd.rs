//! A real Argo CD. Its controller and repository server run beside the cluster, and read Git
//! repositories from directories.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, Weak};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::process::{Scratch, Server, free_address};
use slimfaas_tests::{report, tools};

use super::installation::create_namespace;
use crate::e2e::cluster::{TIMEOUT, wait};
use crate::e2e::fixture::{Fixture, repository};

const REFRESH: &str = "argocd.argoproj.io/refresh";

/// The contents of `argocd-cm`.
#[derive(Clone, Copy)]
pub(super) enum ArgoConfig {
    Default,
    /// With [`documented_setting`].
    Documented,
}

/// Returns the line that the guide adds to `argocd-cm`.
pub(super) fn documented_setting() -> Result<String> {
    let guide = std::fs::read_to_string(repository().join("docs/guides/gitops.md"))?;
    let mut lines = guide.lines().map(str::trim);
    let setting = lines.find(|line| line.starts_with("resource.customizations."));
    Ok(setting.context("the guide has no setting")?.to_owned())
}

struct ArgoCd {
    _servers: [Server; 3],
    fixture: Fixture,
    _scratch: Scratch,
}

impl ArgoCd {
    /// Returns the instance with this `config`, which runs for as long as a scenario uses it.
    fn shared(config: ArgoConfig) -> Result<Arc<Self>> {
        static RUNNING: Mutex<[Weak<ArgoCd>; 2]> = Mutex::new([Weak::new(), Weak::new()]);

        let mut running = RUNNING.lock().expect("no thread panicked");
        if let Some(instance) = running[config as usize].upgrade() {
            return Ok(instance);
        }
        let instance = Arc::new(Self::start(config)?);
        running[config as usize] = Arc::downgrade(&instance);
        Ok(instance)
    }

    fn start(config: ArgoConfig) -> Result<Self> {
        let metrics = free_address()?;
        let fixture = create_namespace("argo-cd", &metrics.port().to_string())?;
        configure(&fixture, config)?;

        let scratch = Scratch::new("argo-cd")?;
        let dir = scratch.path();
        let redis = start_redis(dir)?;

        let address = free_address()?;
        let mut command = component("argocd-repo-server", redis.address, dir)?;
        command
            .args(["--address=127.0.0.1", "--metrics-address=127.0.0.1"])
            .arg(format!("--port={}", address.port()))
            .args(["--metrics-port=0", "--disable-tls"]);
        let repo_server = Server::start("repo-server", &mut command, address, dir)?;

        let mut command = component("argocd-application-controller", redis.address, dir)?;
        command
            .args(["--namespace", &fixture.namespace, "--repo-server-plaintext"])
            .arg(format!("--repo-server={address}"))
            .arg(format!("--metrics-port={}", metrics.port()))
            // By default, repeated healing backs off for up to five minutes.
            .arg("--self-heal-backoff-cap-seconds=5");
        let controller = Server::start("controller", &mut command, metrics, dir)?;

        Ok(Self {
            _servers: [controller, repo_server, redis],
            fixture,
            _scratch: scratch,
        })
    }
}

fn configure(fixture: &Fixture, config: ArgoConfig) -> Result<()> {
    for kind in ["Application", "AppProject"] {
        fixture.apply(&definition(kind).to_string())?;
    }

    let setting = match config {
        ArgoConfig::Default => String::new(),
        ArgoConfig::Documented => documented_setting()?,
    };
    let objects = include_str!("manifests/argo-cd.yaml").replace("# ${SETTING}", &setting);
    wait("the API server knows the kinds of Argo CD", TIMEOUT, || {
        fixture.apply(&objects).map(Some)
    })
}

/// Returns a CustomResourceDefinition that accepts all fields.
fn definition(kind: &str) -> Value {
    let plural = format!("{}s", kind.to_lowercase());
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.argoproj.io")},
        "spec": {
            "group": "argoproj.io", "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{
                "name": "v1alpha1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": schema},
            }],
        },
    })
}

fn start_redis(dir: &Path) -> Result<Server> {
    let address = free_address()?;
    let mut command = Command::new(tools::find("redis-server")?);
    command
        .args(["--bind", "127.0.0.1", "--save", "", "--port"])
        .arg(address.port().to_string());
    Server::start("redis", &mut command, address, dir)
}

/// Returns the command of a component. The one binary of Argo CD selects it by its file name.
fn component(name: &str, redis: SocketAddr, dir: &Path) -> Result<Command> {
    let binary = dir.join(name);
    std::os::unix::fs::symlink(tools::find("argocd")?, &binary)?;

    // Argo CD 3.4 ships with Helm 3.
    let helm = dir.join("helm");
    if !helm.exists() {
        std::os::unix::fs::symlink(tools::find("helm3")?, helm)?;
    }
    let path = format!("{}:{}", dir.display(), std::env::var("PATH")?);

    let mut command = Command::new(binary);
    command
        .arg(format!("--redis={redis}"))
        .env("PATH", path)
        .env("TMPDIR", dir)
        .env("ARGOCD_ASK_PASS_SOCK", dir.join("ask-pass"))
        .env("ARGOCD_GPG_ENABLED", "false")
        .env("ARGOCD_FAKE_IN_CLUSTER", "true");
    Ok(command)
}

/// An Application that heals and prunes, with its own Git repository.
pub(super) struct ArgoApplication {
    argo: Arc<ArgoCd>,
    /// Name of the Application, and of the namespace of its objects.
    name: String,
    repository: Scratch,
}

impl ArgoApplication {
    /// Creates the Application, with an empty repository and these further fields in its `spec`.
    pub(super) fn create(config: ArgoConfig, namespace: &str, mut spec: Value) -> Result<Self> {
        let application = Self {
            argo: ArgoCd::shared(config)?,
            name: namespace.to_owned(),
            repository: Scratch::new("repository")?,
        };
        application.git(&["init"])?;
        application.git(&["commit", "--allow-empty", "--message=start"])?;

        spec["project"] = json!("default");
        spec["source"]["repoURL"] = json!(format!("file://{}", application.dir().display()));
        spec["source"]["path"] = json!(".");
        spec["destination"] =
            json!({"server": "https://kubernetes.default.svc", "namespace": namespace});
        spec["syncPolicy"]["automated"] = json!({"prune": true, "selfHeal": true});
        let object = json!({
            "apiVersion": "argoproj.io/v1alpha1", "kind": "Application",
            "metadata": {"name": namespace, "finalizers": ["resources-finalizer.argocd.argoproj.io"]},
            "spec": spec,
        });
        application.argo.fixture.apply(&object.to_string())?;
        Ok(application)
    }

    /// Returns the working tree of the repository.
    pub(super) fn dir(&self) -> &Path {
        self.repository.path()
    }

    /// Writes a file, commits the working tree, and waits until Argo CD has synced that commit.
    pub(super) fn commit(&self, file: &str, contents: &str) -> Result<()> {
        std::fs::write(self.dir().join(file), contents)?;
        self.git(&["add", "--all"])?;
        self.git(&["commit", "--message=release"])?;
        let revision = self.git(&["rev-parse", "HEAD"])?;

        wait("Argo CD syncs the commit", TIMEOUT, || {
            let object = self.read()?;
            let status = &object["status"];
            // A refresh that is already running can swallow the request for another.
            let is_refreshing = object["metadata"]["annotations"][REFRESH].is_string();
            if status["sync"]["revision"] != revision && !is_refreshing {
                self.refresh()?;
            }

            let operation = &status["operationState"];
            ensure!(operation["syncResult"]["revision"] == revision, "{status}");
            ensure!(operation["phase"] == "Succeeded", "{operation}");
            Ok(Some(()))
        })
    }

    /// Makes Argo CD compare the cluster with Git, as a webhook does.
    pub(super) fn refresh(&self) -> Result<()> {
        self.kubectl("annotate", &["--overwrite", &format!("{REFRESH}=normal")])
    }

    pub(super) fn is_synced(&self) -> Result<bool> {
        Ok(self.read()?["status"]["sync"]["status"] == "Synced")
    }

    /// Deletes the Application with its objects, and waits until they are gone.
    pub(super) fn delete(&self) -> Result<()> {
        self.kubectl("delete", &["--timeout=5m"])
    }

    fn read(&self) -> Result<Value> {
        self.argo.fixture.get("application", &self.name)
    }

    fn kubectl(&self, verb: &str, options: &[&str]) -> Result<()> {
        let command = [verb, "applications.argoproj.io", &self.name];
        self.argo.fixture.kubectl(&[&command, options].concat())?;
        Ok(())
    }

    fn git(&self, arguments: &[&str]) -> Result<String> {
        let output = Command::new("git")
            .args([
                "-c",
                "user.name=owner",
                "-c",
                "user.email=owner@example.com",
            ])
            .args(["--git-dir=.git", "--work-tree=."])
            .args(arguments)
            .env("GIT_CONFIG_GLOBAL", "/dev/null")
            .current_dir(self.dir())
            .output()?;
        ensure!(output.status.success(), "git {arguments:?}: {output:?}");
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }
}

impl Drop for ArgoApplication {
    fn drop(&mut self) {
        // Without a controller, a finalizer would block the deletion of the namespace.
        let patch = r#"--patch={"metadata": {"finalizers": null}, "spec": {"syncPolicy": null}}"#;
        if self.read().is_ok()
            && let Err(error) = self.kubectl("patch", &["--type=merge", patch])
        {
            report::line(format_args!("{error:#}"));
        }
    }
}
