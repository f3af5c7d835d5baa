//! Finds the gateway that a command addresses, and sends requests to it.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use http::{Method, Request, StatusCode, Uri, header};
use http_body_util::Full;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use slimfaas_kubernetes::remote::{RemoteCluster, RemoteError};
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_platform::net::client::{self, OpenResponse};
use slimfaas_platform::net::{self, TcpListener};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::local::{self, LocalEndpoint};
use crate::output::{note, print, printable};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum size of a response that is read completely, in bytes.
const BODY_BYTES_MAX: usize = 256 << 20;

const DEFAULT_URL: &str = "http://localhost:30021";

#[derive(Args)]
#[command(
    next_help_heading = "Gateway (by default the one started in this directory, else that of the kubeconfig)"
)]
pub(super) struct GatewayOptions {
    /// The gateway, as http://host:port.
    #[arg(long, alias = "to", global = true, env = "SLIMFAAS_URL")]
    url: Option<Uri>,
    #[command(flatten)]
    cluster: ClusterOptions,
    /// A file with the admin token; by default that of the local gateway, or of the cluster's
    /// Secret.
    #[arg(long, global = true, env = "SLIMFAAS_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
}

#[derive(Args)]
pub(super) struct ClusterOptions {
    /// The namespace on Kubernetes.
    #[arg(short, long, global = true)]
    pub(super) namespace: Option<String>,
    /// The context of the kubeconfig.
    #[arg(long, global = true)]
    context: Option<String>,
}

impl ClusterOptions {
    pub(super) async fn connect(&self) -> Result<RemoteCluster, RemoteError> {
        RemoteCluster::connect(self.context.clone(), self.namespace.clone()).await
    }

    fn is_given(&self) -> bool {
        self.namespace.is_some() || self.context.is_some()
    }
}

/// The way to a gateway.
pub(super) struct GatewayConnection {
    pub(super) url: Uri,
    pub(super) token: Option<String>,
    /// The gateway for error messages.
    name: String,
    /// The port-forward, if the gateway is in a cluster.
    pub(super) forwarding: JoinSet<std::convert::Infallible>,
}

impl GatewayOptions {
    pub(super) async fn connect(&self) -> Result<GatewayConnection> {
        self.connect_to("http").await
    }

    /// Returns the gateway that was started in this directory, unless the options select another.
    pub(super) fn local(&self) -> Option<LocalEndpoint> {
        LocalEndpoint::find().filter(|_| self.url.is_none() && !self.cluster.is_given())
    }

    /// On Kubernetes, `port` names the pod's port.
    pub(super) async fn connect_to(&self, port: &'static str) -> Result<GatewayConnection> {
        let direct = |url: Uri| {
            let token = token(self.token_file.as_deref(), &url)?;
            Ok(GatewayConnection {
                name: url.to_string(),
                url,
                token,
                forwarding: JoinSet::new(),
            })
        };
        if let Some(url) = self
            .url
            .clone()
            .filter(|_| !self.cluster.is_given())
            .or_else(|| self.local()?.urls.first()?.parse().ok())
        {
            return direct(url);
        }
        // A command in a project's directory must not reach a cluster just because the local
        // gateway has stopped.
        ensure!(
            self.cluster.is_given() || local::project().is_none() && !LocalEndpoint::has_run_here(),
            "no gateway runs for this directory; start it with `slimfaas local up` or `slimfaas local run`, \
             or select one with --namespace or --url"
        );
        let cluster = match self.cluster.connect().await {
            Err(RemoteError::Config(_)) if !self.cluster.is_given() => {
                return direct(Uri::from_static(DEFAULT_URL));
            }
            cluster => cluster?,
        };
        let gateway = timeout(TIMEOUT, cluster.gateway())
            .await
            .context("the Kubernetes API server does not respond")??;
        let token = match &self.token_file {
            Some(file) => Some(read_token(file)?),
            None => gateway.token().await,
        };
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let url = format!("http://localhost:{}", listener.local_addr()?.port()).parse()?;
        let (name, mut forwarding) = (
            format!("the namespace {}", gateway.namespace()),
            JoinSet::new(),
        );
        forwarding.spawn(gateway.forward(port, listener, |error| {
            note(&format!("port-forward failed: {error}"))
        }));
        Ok(GatewayConnection {
            url,
            token,
            name,
            forwarding,
        })
    }
}

/// Returns the admin token for `url`. That of a local gateway is sent only to its own ports on this
/// machine.
pub(super) fn token(file: Option<&Path>, url: &Uri) -> Result<Option<String>> {
    if let Some(file) = file {
        return read_token(file).map(Some);
    }
    Ok(LocalEndpoint::find()
        .filter(|local| local.serves(url))
        .and_then(|local| read_token(&local.token_file).ok()))
}

fn read_token(file: &Path) -> Result<String> {
    let text = fs::read_to_string(file)
        .with_context(|| format!("cannot read the token in {}", file.display()))?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

/// Encodes a name for a path segment or a query.
pub(super) fn encoded(name: &str) -> impl std::fmt::Display {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
    utf8_percent_encode(name, RESERVED)
}

impl GatewayConnection {
    /// Sends a request, and returns a successful response. `subject` names what a 404 means.
    async fn open(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        subject: &str,
    ) -> Result<OpenResponse> {
        let (address, host) = client::target(&self.url)?;
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, host);
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let body = Full::new(
            body.map(|body| Bytes::from(body.to_string()))
                .unwrap_or_default(),
        );
        let request = request
            .body(body)
            .context("the token has invalid characters")?;
        let stream = net::connect(&address, TIMEOUT).await.with_context(|| {
            format!(
                "no gateway at {}; start one with `slimfaas local up`, or select one with --namespace or --url",
                self.name
            )
        })?;
        let response = timeout(
            TIMEOUT,
            client::open(
                stream,
                UpstreamProtocol::Http1,
                client::BUFFER_BYTES,
                request,
            ),
        )
        .await;
        let mut response = response
            .map_err(anyhow::Error::from)
            .and_then(|it| Ok(it?))
            .with_context(|| format!("no response from the gateway at {}", self.name))?;
        match response.status {
            status if status.is_success() => Ok(response),
            StatusCode::NOT_FOUND if self.token.is_none() => {
                bail!(
                    "{}; or {subject} does not exist at {}",
                    self.no_token(),
                    self.name
                )
            }
            StatusCode::NOT_FOUND => {
                let remedy = match path {
                    _ if path.starts_with("/job") => "see `slimfaas job`",
                    _ if path.contains("/logs?") => {
                        "see `slimfaas status`, and `slimfaas wake` if it is asleep"
                    }
                    _ => "see `slimfaas status`",
                };
                bail!(
                    "{subject} does not exist at {}, or the token does not allow this; {remedy}",
                    self.name
                )
            }
            status => {
                let problem: Value = serde_json::from_slice(&response.bytes(BODY_BYTES_MAX).await?)
                    .unwrap_or_default();
                bail!(
                    "the gateway answered {status}: {}",
                    printable(problem["detail"].as_str().unwrap_or("no details"))
                )
            }
        }
    }

    /// Explains how to get the token.
    pub(super) fn no_token(&self) -> &'static str {
        match self.forwarding.is_empty() {
            true => "this needs the admin token: pass --token-file",
            false => {
                "this needs the admin token: pass --token-file, or create the Secret slimfaas-admin (docs/dashboard.md)"
            }
        }
    }

    /// Sends a request, and returns the JSON of its response; null if it has no body.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        subject: &str,
    ) -> Result<Value> {
        let mut response = self.open(method, path, body, subject).await?;
        let body = timeout(TIMEOUT, response.bytes(BODY_BYTES_MAX))
            .await
            .context("the response is incomplete")??;
        if body.is_empty() {
            Ok(Value::Null)
        } else {
            serde_json::from_slice(&body).context("the response is not from a gateway")
        }
    }

    pub(super) async fn get(&self, path: &str, subject: &str) -> Result<Value> {
        self.send(Method::GET, path, None, subject).await
    }

    /// Copies a response to standard output as it arrives.
    pub(super) async fn copy(&self, path: &str, subject: &str) -> Result<()> {
        let mut response = self.open(Method::GET, path, None, subject).await?;
        while let Some(chunk) = response.chunk().await? {
            print(&chunk)?;
        }
        Ok(())
    }

    /// Returns what the dashboard shows: the first event of the status stream.
    pub(super) async fn state(&self) -> Result<Value> {
        let mut response = self
            .open(Method::GET, "/status-functions-stream", None, "the status")
            .await?;
        let mut received = Vec::new();
        while received.len() < BODY_BYTES_MAX {
            let chunk = timeout(TIMEOUT, response.chunk())
                .await??
                .context("the status stream has ended")?;
            received.extend_from_slice(&chunk);
            if !chunk.contains(&b'\n') {
                continue;
            }
            let lines = received.split_inclusive(|byte| *byte == b'\n');
            if let Some(data) = lines
                .filter(|line| line.ends_with(b"\n"))
                .find_map(|line| line.strip_prefix(b"data:"))
            {
                let state: Value =
                    serde_json::from_slice(data).context("the response is not from a gateway")?;
                if state["Access"] == "None" {
                    note(&format!(
                        "Only public functions are shown. To see more, {}.",
                        self.no_token()
                    ));
                }
                return Ok(state);
            }
        }
        bail!("the status is too large")
    }
}
