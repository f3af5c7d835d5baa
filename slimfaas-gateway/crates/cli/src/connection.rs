//! Finds the gateway that a command addresses, and sends requests to it.

#[cfg(feature = "kubernetes")]
mod port_forward;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use http::{Method, Request, StatusCode, Uri, header};
use http_body_util::Full;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use slimfaas_model::function::StoredPart;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_platform::net;
use slimfaas_platform::net::client::{self, OpenResponse};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::output::{print, printable};
use crate::received;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum size of a response that is read completely, in bytes.
const BODY_BYTES_MAX: usize = 256 << 20;

const DEFAULT_URL: &str = "http://localhost:30021";

/// The variable with the default of `--url`. `--namespace` overrides it but conflicts with the
/// flag, so clap must not merge the two.
const URL_VARIABLE: &str = "SLIMFAAS_URL";

/// The options by which this build can select a gateway, for error messages.
const GATEWAY_OPTIONS: &str = if cfg!(feature = "kubernetes") {
    "--namespace or --url"
} else {
    "--url"
};

const HELP_HEADING: &str =
    "Gateway (by default the one started in this directory, else that of the kubeconfig)";

#[derive(Args)]
#[command(next_help_heading = HELP_HEADING)]
pub(super) struct GatewayOptions {
    /// The gateway, as http://host:port; by default $SLIMFAAS_URL.
    #[arg(long, alias = "to", global = true)]
    url: Option<Uri>,
    #[command(flatten)]
    cluster: ClusterOptions,
    /// A file with the admin token; by default that of the local gateway, or of the cluster's
    /// Secret.
    #[arg(long, global = true, env = "SLIMFAAS_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    #[arg(skip)]
    pub(super) local: LocalGateway,
}

#[derive(Args)]
pub(super) struct ClusterOptions {
    /// The namespace of the workloads; the command finds the gateways that serve it.
    #[arg(short, long, global = true)]
    #[cfg_attr(not(feature = "kubernetes"), arg(hide = true))]
    pub(super) namespace: Option<String>,
    /// The context of the kubeconfig.
    #[arg(long, global = true)]
    #[cfg_attr(not(feature = "kubernetes"), arg(hide = true))]
    context: Option<String>,
}

impl ClusterOptions {
    /// Finds no cluster, since this build cannot read a kubeconfig.
    #[cfg(not(feature = "kubernetes"))]
    async fn locate(&self) -> Result<Option<GatewayLocation>> {
        ensure!(!self.is_given(), crate::NO_KUBERNETES);
        Ok(None)
    }

    fn is_given(&self) -> bool {
        self.namespace.is_some() || self.context.is_some()
    }
}

/// The gateway that `slimfaas local` runs for the working directory.
#[derive(Default)]
pub enum LocalGateway {
    /// The directory is no project, or this binary has no local mode.
    #[default]
    Absent,
    /// The directory is a project whose gateway does not run.
    Stopped {
        /// The only thing that makes the directory a project, if it has no manifest.
        marker: Option<PathBuf>,
    },
    /// The directory's manifest, which may say where its gateway keeps its address, is invalid.
    InvalidManifest,
    /// The gateway runs.
    Running(LocalEndpoint),
}

/// The addresses of a running local gateway.
#[derive(Serialize, Deserialize)]
pub struct LocalEndpoint {
    /// The URL of each port.
    pub urls: Vec<String>,
    /// The absolute path of the admin token.
    pub token_file: PathBuf,
    /// The absolute path of the first gateway's store.
    pub store_directory: Option<PathBuf>,
    /// The link to the dashboard, with the token.
    pub dashboard: Option<String>,
}

impl LocalEndpoint {
    /// Returns whether `url` has one of this gateway's addresses. `localhost` is none of them, since
    /// another user may listen on the same port of `::1`.
    fn serves(&self, url: &Uri) -> bool {
        self.urls
            .iter()
            .filter_map(|text| text.parse::<Uri>().ok())
            .any(|served| served.authority() == url.authority())
    }
}

/// The gateway answered 404.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NotFound(pub(super) String);

/// The thing that a request asks for, which does not exist if the response is 404.
pub(super) struct RequestedResource {
    description: String,
    /// The function, group or job that it is or belongs to, as the user has named it.
    name: Option<String>,
    remedy: &'static str,
}

impl RequestedResource {
    pub(super) fn new(description: impl Into<String>, name: Option<&str>) -> Self {
        Self {
            description: description.into(),
            name: name.map(str::to_owned),
            remedy: "see `slimfaas status`",
        }
    }

    /// Narrows the resource to a part of it, such as "a replica".
    pub(super) fn part(self, part: &str) -> Self {
        let description = format!("{part} of {}", self.description);
        Self {
            description,
            ..self
        }
    }

    pub(super) fn with_remedy(self, remedy: &'static str) -> Self {
        Self { remedy, ..self }
    }

    /// Returns a suffix on the namespace of the name. The selected `scope` is known to be served.
    fn namespace_hint(&self, scope: Option<&str>) -> &'static str {
        let Some(name) = &self.name else {
            return "";
        };
        if scope.is_some() {
            "; names are looked up only in the namespace of --namespace"
        } else if name.contains('.') {
            "; its namespace must have opted in, as by the label slimfaas.io/served-by=default"
        } else {
            "; in another namespace, its name is NAME.NAMESPACE"
        }
    }
}

/// The place at which the options look for a gateway.
pub(super) enum GatewayLocation {
    Url(Uri),
    #[cfg(feature = "kubernetes")]
    Cluster(crate::cluster::RemoteCluster),
}

/// The address of a gateway, and the token for it.
pub(super) struct GatewayConnection {
    pub(super) url: Uri,
    pub(super) token: Option<String>,
    /// The gateway for error messages.
    name: String,
    /// The selected namespace, unless it is that of the gateway, which stands for all.
    scope: Option<String>,
    /// The port-forward, if the gateway is in a cluster.
    pub(super) forwarding: JoinSet<!>,
}

impl GatewayOptions {
    pub(super) async fn connect(&self) -> Result<GatewayConnection> {
        self.connect_to("http").await
    }

    /// Returns the gateway that was started in this directory, unless the options select another.
    pub(super) fn selected_local(&self) -> Option<&LocalEndpoint> {
        let has_url = self.url.is_some() || std::env::var_os(URL_VARIABLE).is_some();
        let is_overridden = has_url || self.cluster.is_given();
        match &self.local {
            LocalGateway::Running(endpoint) if !is_overridden => Some(endpoint),
            _ => None,
        }
    }

    /// Connects to the selected gateway. On Kubernetes, `port_name` selects the pod's port.
    #[cfg_attr(
        not(feature = "kubernetes"),
        expect(unused_variables, reason = "only pods have named ports")
    )]
    pub(super) async fn connect_to(&self, port_name: &'static str) -> Result<GatewayConnection> {
        match self.locate().await? {
            GatewayLocation::Url(url) => self.connect_directly(url),
            #[cfg(feature = "kubernetes")]
            GatewayLocation::Cluster(cluster) => self.forward_port(&cluster, port_name).await,
        }
    }

    /// Selects the first of these gateways: the one that `--namespace` or `--context` selects,
    /// the one at `--url`, the local one, the one in the kubeconfig's cluster, or the one at the
    /// default URL.
    pub(super) async fn locate(&self) -> Result<GatewayLocation> {
        ensure!(
            self.url.is_none() || !self.cluster.is_given(),
            "--namespace and --context select a gateway in the cluster of the kubeconfig, so they \
             cannot be combined with --url; with --url, write names as NAME.NAMESPACE"
        );

        if !self.cluster.is_given() {
            let local_url = || self.selected_local()?.urls.first()?.parse().ok();
            if let Some(url) = self.given_url()?.or_else(local_url) {
                return Ok(GatewayLocation::Url(url));
            }

            ensure!(
                !matches!(self.local, LocalGateway::InvalidManifest),
                "found no gateway for this directory, and cannot read its manifest; see `slimfaas \
                 local validate`. If none runs, start it with `slimfaas local up`"
            );

            // A command in a project's directory must not reach a cluster just because the local
            // gateway has stopped.
            let way_back = match &self.local {
                LocalGateway::Stopped { marker: Some(path) } => {
                    format!("; to use the cluster here again, delete {}", path.display())
                }
                _ => String::new(),
            };
            ensure!(
                matches!(self.local, LocalGateway::Absent),
                "no gateway runs for this directory; start it with `slimfaas local up` or \
                 `slimfaas local run`, or select one with {GATEWAY_OPTIONS}{way_back}"
            );
        }

        let cluster = self.cluster.locate().await?;
        Ok(cluster.unwrap_or(GatewayLocation::Url(Uri::from_static(DEFAULT_URL))))
    }

    /// Returns the URL from the command line, or else from the environment.
    fn given_url(&self) -> Result<Option<Uri>> {
        if self.url.is_some() {
            return Ok(self.url.clone());
        }
        let Some(text) = std::env::var_os(URL_VARIABLE) else {
            return Ok(None);
        };

        let url = text
            .to_string_lossy()
            .parse::<Uri>()
            .with_context(|| format!("{URL_VARIABLE} must have the form http://host:port"))?;
        Ok(Some(url))
    }

    pub(super) fn connect_directly(&self, url: Uri) -> Result<GatewayConnection> {
        Ok(GatewayConnection {
            name: url.to_string(),
            token: token(self.token_file.as_deref(), &url, &self.local)?,
            scope: None,
            url,
            forwarding: JoinSet::new(),
        })
    }
}

/// Returns the admin token for `url`. That of a local gateway is sent only to its own ports on this
/// machine.
///
/// # Errors
/// Fails if `file` cannot be read.
pub fn token(file: Option<&Path>, url: &Uri, local: &LocalGateway) -> Result<Option<String>> {
    if let Some(file) = file {
        return read_token(file).map(Some);
    }

    match local {
        LocalGateway::Running(local) if local.serves(url) => Ok(read_token(&local.token_file).ok()),
        _ => Ok(None),
    }
}

fn read_token(file: &Path) -> Result<String> {
    let text = fs::read_to_string(file)
        .with_context(|| format!("cannot read the token in {}", file.display()))?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

/// Encodes a name for a path segment or a query.
pub(super) fn encoded(name: &str) -> impl std::fmt::Display {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    utf8_percent_encode(name, RESERVED)
}

impl GatewayConnection {
    /// Returns a connection for a test that sends no request to a gateway.
    #[cfg(all(test, feature = "kubernetes"))]
    pub(super) fn unused() -> Self {
        Self {
            url: Uri::from_static(DEFAULT_URL),
            token: None,
            name: String::new(),
            scope: None,
            forwarding: JoinSet::new(),
        }
    }

    /// Returns the namespace to which `--namespace` limits names and lists.
    pub(super) fn scope(&self) -> Option<&str> {
        self.scope.as_deref()
    }

    pub(super) fn shows(&self, namespace: &str) -> bool {
        self.scope().is_none_or(|scope| scope == namespace)
    }

    /// Returns `/{route}/{name}`. A name gets the selected namespace unless it ends with that one,
    /// since the name of a workload may contain dots.
    pub(super) fn path(&self, route: &str, name: &str) -> String {
        let workload = name.trim_end_matches(StoredPart::Callbacks.suffix());
        match self.scope() {
            Some(scope) if !workload.ends_with(&format!(".{scope}")) => {
                format!("/{route}/{}.{scope}", encoded(name))
            }
            _ => format!("/{route}/{}", encoded(name)),
        }
    }

    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        resource: &RequestedResource,
    ) -> Result<T> {
        self.send(Method::GET, path, resource).await
    }

    /// Sends a request without a body, and parses the response.
    pub(super) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        resource: &RequestedResource,
    ) -> Result<T> {
        let response = self.open(method, path, Bytes::new(), resource).await?;
        read_model(response).await
    }

    /// Posts `body` as JSON, and parses the response.
    pub(super) async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        resource: &RequestedResource,
    ) -> Result<T> {
        let json = serde_json::to_vec(body)?;
        let response = self.open(Method::POST, path, json.into(), resource).await?;
        read_model(response).await
    }

    /// Copies a response to standard output as it arrives.
    pub(super) async fn copy_to_stdout(
        &self,
        path: &str,
        resource: &RequestedResource,
    ) -> Result<()> {
        let mut response = self.open(Method::GET, path, Bytes::new(), resource).await?;
        let interrupted = "the output was interrupted; run the command again";
        while let Some(chunk) = response.chunk().await.context(interrupted)? {
            print(&chunk)?;
        }
        Ok(())
    }

    /// Parses the first event of the status stream.
    pub(super) async fn first_status_event<T: DeserializeOwned>(&self) -> Result<T> {
        let path = "/status-functions-stream";
        let resource = RequestedResource::new("the status", None);
        let mut response = self
            .open(Method::GET, path, Bytes::new(), &resource)
            .await?;

        let mut buffer = Vec::new();
        while buffer.len() < BODY_BYTES_MAX {
            let chunk = timeout(TIMEOUT, response.chunk())
                .await??
                .context("the status stream has ended")?;
            buffer.extend_from_slice(&chunk);

            // The event is one long line, so the buffer is searched only when a line has ended.
            if chunk.contains(&b'\n')
                && let Some(data) = first_event_data(&buffer)
            {
                return received::parse(data);
            }
        }
        bail!("the status is too large")
    }

    /// Returns whether the gateway was selected by the kubeconfig, and its admin token is known.
    pub(super) fn is_forwarded_with_token(&self) -> bool {
        !self.forwarding.is_empty() && self.token.is_some()
    }

    /// Explains how to get the token.
    pub(super) fn token_advice(&self) -> &'static str {
        if self.forwarding.is_empty() {
            "this needs the admin token: pass --token-file"
        } else {
            "this needs the admin token: pass --token-file, or get access to the Secret \
             slimfaas-admin (docs/operations/dashboard.md)"
        }
    }

    /// Sends a request, and turns an unsuccessful status into an error.
    async fn open(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
        resource: &RequestedResource,
    ) -> Result<OpenResponse> {
        let mut response = self.exchange(method, path, body).await?;
        let status = response.status;
        if status.is_success() {
            return Ok(response);
        }
        if status == StatusCode::NOT_FOUND {
            bail!(NotFound(self.explain_not_found(resource)));
        }

        let problem = response.bytes(BODY_BYTES_MAX).await?;
        let detail = received::error_detail(&problem[..]);
        let detail = printable(detail.as_deref().unwrap_or("no details"));
        // A conflict is about the resource's state, and its status would add nothing.
        ensure!(status != StatusCode::CONFLICT, detail);
        bail!("the gateway answered {status}: {detail}")
    }

    /// Sends a request on a new connection, and waits for the head of the response.
    async fn exchange(&self, method: Method, path: &str, body: Bytes) -> Result<OpenResponse> {
        let name = &self.name;
        let (address, host) = client::target(&self.url)?;

        let mut builder = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, host);
        if let Some(token) = &self.token {
            builder = builder.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = builder
            .body(Full::new(body))
            .context("the token has invalid characters")?;

        let stream = net::connect(&address, TIMEOUT).await.with_context(|| {
            format!(
                "no gateway at {name}; start one with `slimfaas local up`, or select one with \
                 {GATEWAY_OPTIONS}"
            )
        })?;

        send_request(stream, request, TIMEOUT)
            .await
            .with_context(|| format!("no response from the gateway at {name}"))
    }

    /// Explains a 404, which the gateway also sends to callers without permission.
    fn explain_not_found(&self, resource: &RequestedResource) -> String {
        let name = &self.name;
        let missing = format!("{} does not exist at {name}", resource.description);
        if self.token.is_none() {
            return format!("{}; or {missing}", self.token_advice());
        }

        let remedy = resource.remedy;
        let hint = resource.namespace_hint(self.scope());
        format!("{missing}, or the token does not allow this; {remedy}{hint}")
    }
}

/// Sends an HTTP/1 request, and waits up to `limit` for the head of the response.
///
/// # Errors
/// Fails if the connection fails or the time is up.
pub async fn send_request(
    stream: net::TcpStream,
    request: Request<Full<Bytes>>,
    limit: Duration,
) -> Result<OpenResponse> {
    let response = client::open(
        stream,
        UpstreamProtocol::Http1,
        client::BUFFER_BYTES,
        request,
    );
    Ok(timeout(limit, response).await??)
}

async fn read_model<T: DeserializeOwned>(mut response: OpenResponse) -> Result<T> {
    let body = timeout(TIMEOUT, response.bytes(BODY_BYTES_MAX))
        .await
        .context("the response is incomplete")??;
    received::parse(&body)
}

/// Returns the first complete `data:` line of a stream of server-sent events.
fn first_event_data(stream: &[u8]) -> Option<&[u8]> {
    stream
        .split_inclusive(|byte| *byte == b'\n')
        .filter(|line| line.ends_with(b"\n"))
        .find_map(|line| line.strip_prefix(b"data:"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_token_is_only_for_the_gateways_own_ports() {
        let urls = vec!["http://127.0.0.1:30021".to_owned()];
        let endpoint = LocalEndpoint {
            urls,
            token_file: PathBuf::new(),
            store_directory: None,
            dashboard: None,
        };

        assert!(endpoint.serves(&Uri::from_static("http://127.0.0.1:30021")));
        assert!(!endpoint.serves(&Uri::from_static("http://127.0.0.1:8080")));
        assert!(!endpoint.serves(&Uri::from_static("http://localhost:30021")));
        assert!(!endpoint.serves(&Uri::from_static("http://gateway.example:30021")));
    }

    #[test]
    fn the_local_token_follows_the_listen_address() {
        let endpoint = LocalEndpoint {
            urls: vec!["http://192.168.1.5:30021".to_owned()],
            token_file: PathBuf::new(),
            store_directory: None,
            dashboard: None,
        };

        assert!(endpoint.serves(&Uri::from_static("http://192.168.1.5:30021")));
        assert!(!endpoint.serves(&Uri::from_static("http://localhost:30021")));
    }

    #[test]
    fn a_name_with_a_dot_stays_in_the_selected_namespace() {
        for (name, scope, expected) in [
            ("api", Some("staging"), "/status/api.staging"),
            ("api.v2", Some("staging"), "/status/api.v2.staging"),
            ("api.v2.staging", Some("staging"), "/status/api.v2.staging"),
            ("api~callbacks", Some("qa"), "/status/api~callbacks.qa"),
            ("api.qa~callbacks", Some("qa"), "/status/api.qa~callbacks"),
            ("api.v2", None, "/status/api.v2"),
        ] {
            let gateway = GatewayConnection {
                url: Uri::from_static(DEFAULT_URL),
                token: None,
                name: String::new(),
                scope: scope.map(str::to_owned),
                forwarding: JoinSet::new(),
            };

            assert_eq!(gateway.path("status", name), expected);
        }
    }

    #[test]
    fn an_unknown_name_gets_the_hint_that_it_has_not_followed() {
        for (name, scope, expected) in [
            ("pay", None, "NAME.NAMESPACE"),
            ("pay", Some("shop"), "--namespace"),
            ("pay.shop", Some("shop"), "--namespace"),
            ("pay.bank", None, "served-by=default"),
            ("pay.bank", Some("shop"), "--namespace"),
        ] {
            let resource = RequestedResource::new("the function", Some(name)).part("a replica");
            let hint = resource.namespace_hint(scope);
            assert!(hint.ends_with(expected), "{name}: {hint}");
        }

        let unnamed = RequestedResource::new("the status", None);
        assert_eq!(unnamed.namespace_hint(None), "");
    }
}
