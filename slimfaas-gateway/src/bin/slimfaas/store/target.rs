//! Reaches the store: through the socket of its gateway, in this process if none runs, or over
//! HTTP.

use std::io::{self, BufReader, Read};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::{Buf, Bytes};
use clap::Args;
use http::{Request, StatusCode, Uri, header};
use http_body_util::Full;
use slimfaas_config::{Config, env};
use slimfaas_gateway::app::{self, AsynchronousError, source};
use slimfaas_gateway::store_admin::{self, AdminOperation, AdminReply, AdminRequest};
use slimfaas_local::manifest;
use slimfaas_model::spec::UpstreamProtocol;
use slimfaas_platform::net::client::{self, OpenResponse};
use slimfaas_platform::{clock, net};
use tokio::runtime::Runtime;

use crate::{connection, listed, local};

/// Maximum wait for a connection, which includes the start of a gateway.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time without progress. A gateway may copy or verify gigabytes before it answers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args)]
pub(crate) struct LocalTarget {
    /// The store's directory; defaults to that of slimfaas.local.yaml if it is here, and else to
    /// the gateway's.
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct StoreTarget {
    #[command(flatten)]
    local: LocalTarget,
    /// Ask a remote gateway, as http://host:port; needs the admin token.
    #[arg(long, conflicts_with = "directory")]
    url: Option<Uri>,
    /// A file with the admin token, for --url.
    #[arg(long, env = "SLIMFAAS_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
}

impl StoreTarget {
    /// Requests the status or a backup, and returns it as a stream.
    pub(super) fn read<'a>(
        &self,
        runtime: &'a Runtime,
        operation: AdminOperation,
    ) -> Result<Box<dyn Read + 'a>> {
        let Some(url) = &self.url else {
            return Ok(Box::new(reply(
                self.local.send(runtime, operation, false)?,
            )?));
        };
        let token = connection::token(self.token_file.as_deref(), url)?
            .context("--url needs the admin token: --token-file")?;
        let path = if operation == AdminOperation::Backup {
            "/store/backup"
        } else {
            "/store/status"
        };
        let (status, body) =
            get(runtime, url, path, &token).with_context(|| format!("no answer from {url}"))?;
        ensure!(
            status != StatusCode::NOT_FOUND,
            "the gateway at {url} rejects the admin token, or has no store"
        );
        if status != StatusCode::OK {
            let problem: serde_json::Value = serde_json::from_reader(body).unwrap_or_default();
            bail!(
                "the gateway at {url} answered {status}: {}",
                problem["detail"].as_str().unwrap_or("no details")
            );
        }
        Ok(Box::new(body))
    }

    /// Returns false if no gateway listens in the store's directory.
    pub(super) fn may_run(&self) -> Result<bool> {
        Ok(self.url.is_some() || connect(&self.local.locate()?.1)?.is_some())
    }
}

impl LocalTarget {
    /// Sends a request to the gateway or, if none runs, to a thread that serves it in the same way.
    pub(super) fn send(
        &self,
        runtime: &Runtime,
        operation: AdminOperation,
        force: bool,
    ) -> Result<UnixStream> {
        let (config, dir) = self.locate()?;
        let creates = operation == AdminOperation::Restore && self.directory.is_none();
        ensure!(
            creates || dir.try_exists()?,
            "{} does not exist: select the store with --directory",
            dir.display()
        );
        // In a gateway's container, locking the directory would make the gateway's start fail.
        let is_starting = self.directory.is_none()
            && std::fs::read("/proc/1/cmdline")
                .is_ok_and(|command| command.ends_with(b"slimfaas\0gateway\0"));
        let deadline = clock::now() + CONNECT_TIMEOUT;
        let stream = loop {
            if let Some(stream) = connect(&dir)? {
                break stream;
            }
            if !is_starting && let Some(stream) = serve_offline(runtime, &config, &dir)? {
                break stream;
            }
            let advice = "see the gateway's log, or wait for the other command to end";
            ensure!(
                clock::now() < deadline,
                "the process that uses {} does not answer: {advice}",
                dir.display()
            );
            pause(runtime);
        };
        stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
        stream.set_write_timeout(Some(IDLE_TIMEOUT))?;
        store_admin::send(&stream, &AdminRequest { operation, force })?;
        Ok(stream)
    }

    /// Returns the configuration that a gateway would have here, and the store's directory.
    fn locate(&self) -> Result<(Config, PathBuf)> {
        let config = if self.directory.is_none() && Path::new(manifest::DEFAULT_FILE).is_file() {
            let (manifest, _) = manifest::load(
                &[manifest::DEFAULT_FILE.into()],
                &[],
                &local::variables(Path::new("")),
            )
            .map_err(|problems| {
                listed(
                    "cannot load the manifest; select the store with --directory",
                    &problems,
                )
            })?;
            source::local_node(0, &manifest, &env::from_process_for_local()?.config)
        } else {
            env::from_process()?.config
        };
        let dir = self
            .directory
            .clone()
            .or_else(|| config.store_directory.clone());
        Ok((
            config,
            dir.context("no store is configured: select it with --directory")?,
        ))
    }
}

fn connect(dir: &Path) -> Result<Option<UnixStream>> {
    store_admin::connect(dir).with_context(|| {
        format!(
            "cannot open {}; run this as the gateway's user",
            dir.display()
        )
    })
}

/// Locks the directory, and serves one request. Returns `None` if the directory is in use.
fn serve_offline(runtime: &Runtime, config: &Config, dir: &Path) -> Result<Option<UnixStream>> {
    // The gateway could not open the files that root would create.
    let owner = [dir.join("store.redb"), dir.to_owned()]
        .iter()
        .find_map(|path| Some(path.metadata().ok()?.uid()));
    if let Some(owner) = owner.filter(|owner| *owner != 0 && rustix::process::geteuid().is_root()) {
        bail!(
            "no gateway answers, and {} belongs to user {owner}: run this as that user",
            dir.display()
        );
    }
    let admin = match runtime.block_on(app::open_offline_store(config, dir.to_owned())) {
        Err(AsynchronousError::InUse(_)) => return Ok(None),
        opened => opened?,
    };
    let (client, server) = UnixStream::pair()?;
    admin.spawn(move |admin| store_admin::serve_connection(admin, &server));
    Ok(Some(client))
}

/// Waits for a successful reply, and returns the stream that follows it.
pub(super) fn reply(stream: UnixStream) -> Result<BufReader<UnixStream>> {
    let mut stream = BufReader::new(stream);
    let reply: AdminReply = store_admin::receive(&mut stream)
        .context("the gateway did not answer, and may still execute the command; see its log")?;
    reply.map(|()| stream).map_err(|reason| anyhow!(reason))
}

/// Waits before the next poll.
pub(super) fn pause(runtime: &Runtime) {
    runtime.block_on(async { tokio::time::sleep(POLL_INTERVAL).await });
}

fn get<'a>(
    runtime: &'a Runtime,
    url: &Uri,
    path: &str,
    token: &str,
) -> Result<(StatusCode, Download<'a>)> {
    let (address, host) = client::target(url)?;
    let request = Request::get(path)
        .header(header::HOST, host)
        .header(header::AUTHORIZATION, format!("Bearer {token}"));
    let request = request.body(Full::default())?;
    runtime.block_on(async {
        let stream = net::connect(&address, CONNECT_TIMEOUT).await?;
        let response = client::open(
            stream,
            UpstreamProtocol::Http1,
            client::BUFFER_BYTES,
            request,
        );
        let response = tokio::time::timeout(IDLE_TIMEOUT, response).await??;
        anyhow::Ok((
            response.status,
            Download {
                runtime,
                response,
                chunk: Bytes::new(),
            },
        ))
    })
}

/// A response body for a blocking reader.
struct Download<'a> {
    runtime: &'a Runtime,
    response: OpenResponse,
    chunk: Bytes,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let next = async { tokio::time::timeout(IDLE_TIMEOUT, self.response.chunk()).await };
            let Some(chunk) = self.runtime.block_on(next)?.map_err(io::Error::other)? else {
                return Ok(0);
            };
            self.chunk = chunk;
        }
        (&mut self.chunk).reader().read(buffer)
    }
}
