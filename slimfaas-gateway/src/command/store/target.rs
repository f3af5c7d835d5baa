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
use slimfaas_admin::store_admin;
use slimfaas_cli::connection::LocalGateway;
use slimfaas_cli::exit::problems_error;
use slimfaas_cli::{connection, received};
use slimfaas_config::{Config, env};
use slimfaas_gateway::app::{self, AsynchronousError};
use slimfaas_local::manifest;
use slimfaas_platform::net::client::{self, OpenResponse};
use slimfaas_platform::{clock, net};
use slimfaas_store::admin_socket::{self, AdminOperation, AdminReply, AdminRequest};
use tokio::runtime::Runtime;

use crate::command::project;

/// Maximum wait for a connection, which includes the start of a gateway.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time without progress. A gateway may copy or verify gigabytes before it answers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args)]
pub(crate) struct LocalTarget {
    /// The store's directory; defaults to that of the local gateway that runs here, or of the
    /// slimfaas.local.yaml in or above the working directory, and else to the gateway's.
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
        if let Some(url) = &self.url {
            return Ok(Box::new(self.download(runtime, url, operation)?));
        }

        let request = AdminRequest {
            operation,
            force: false,
        };
        let stream = self.local.send(runtime, &request)?;
        Ok(Box::new(await_reply(stream)?))
    }

    /// Returns whether the target is remote, or a gateway listens in the store's directory.
    pub(super) fn has_gateway(&self) -> Result<bool> {
        if self.url.is_some() {
            return Ok(true);
        }

        let config = self.local.gateway_config()?;
        let dir = self.local.store_directory(&config)?;
        Ok(connect(&dir)?.is_some())
    }

    /// Requests a backup or the status over HTTP, which offers no other operation.
    fn download<'a>(
        &self,
        runtime: &'a Runtime,
        url: &Uri,
        operation: AdminOperation,
    ) -> Result<Download<'a>> {
        let token = connection::token(self.token_file.as_deref(), url, &project::find_gateway())?
            .context("--url needs the admin token: --token-file")?;
        let path = if operation == AdminOperation::Backup {
            "/store/backup"
        } else {
            "/store/status"
        };

        let response = runtime
            .block_on(get(url, path, &token))
            .with_context(|| format!("no answer from {url}"))?;
        let status = response.status;
        let body = Download {
            runtime,
            response,
            chunk: Bytes::new(),
        };

        match status {
            StatusCode::OK => Ok(body),
            // The gateway hides these routes from callers without the token.
            StatusCode::NOT_FOUND => {
                bail!("the gateway at {url} rejects the admin token")
            }
            _ => {
                let detail = received::error_detail(body);
                let detail = detail.as_deref().unwrap_or("no details");
                bail!("the gateway at {url} answered {status}: {detail}")
            }
        }
    }
}

impl LocalTarget {
    /// Sends a request to the gateway or, if none runs, to a thread that serves it in the same way.
    pub(super) fn send(&self, runtime: &Runtime, request: &AdminRequest) -> Result<UnixStream> {
        let config = self.gateway_config()?;
        let dir = self.store_directory(&config)?;

        // A restore creates the configured directory, but not a mistyped `--directory`.
        let may_create = request.operation == AdminOperation::Restore && self.directory.is_none();
        ensure!(
            may_create || dir.try_exists()?,
            "{} does not exist: select the store with --directory",
            dir.display()
        );

        let stream = self.open_stream(runtime, &config, &dir)?;
        stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
        stream.set_write_timeout(Some(IDLE_TIMEOUT))?;
        admin_socket::send(&stream, request)?;
        Ok(stream)
    }

    /// Waits until a gateway listens in `dir`, or this process can lock it.
    fn open_stream(&self, runtime: &Runtime, config: &Config, dir: &Path) -> Result<UnixStream> {
        // In a gateway's container, locking the directory would make the gateway's start fail.
        let may_lock = self.directory.is_some() || !is_gateway_container();
        let deadline = clock::now() + CONNECT_TIMEOUT;

        loop {
            if let Some(stream) = connect(dir)? {
                return Ok(stream);
            }
            if may_lock && let Some(stream) = serve_offline(runtime, config, dir)? {
                return Ok(stream);
            }

            ensure!(
                clock::now() < deadline,
                "the process that uses {} does not answer: see the gateway's log, or wait for the \
                 other command to end",
                dir.display()
            );
            pause(runtime);
        }
    }

    /// Returns the configuration that a gateway would have here.
    fn gateway_config(&self) -> Result<Config> {
        // The manifest may name another store than `local run` or an overlay has chosen.
        if self.directory.is_none()
            && let LocalGateway::Running(endpoint) = project::find_gateway()
        {
            let mut config = env::from_process_for_local()?.config;
            if includes_store(
                config.store_directory.as_deref(),
                endpoint.store_directory.as_deref(),
            ) {
                config.store_directory = endpoint.store_directory;
            }
            return Ok(config);
        }

        let (None, Some(root)) = (&self.directory, project::find_root()) else {
            return Ok(env::from_process()?.config);
        };

        let file = root.join(manifest::DEFAULT_FILE);
        let variables = project::variables(&root);
        let title = "cannot load the manifest; select the store with --directory";
        let manifest = manifest::load_gateways(&file, &variables)
            .map_err(|problems| problems_error(title, &problems))?;

        let config = env::from_process_for_local()?.config;
        Ok(slimfaas_local::gateway_config(0, &manifest, &config))
    }

    fn store_directory(&self, config: &Config) -> Result<PathBuf> {
        self.directory
            .clone()
            .or_else(|| config.store_directory.clone())
            .context(
                "no store is configured: select it with --directory, or add one as in \
                 docs/reference/kubernetes.md#change-the-storage",
            )
    }
}

/// Returns whether the directory from the environment, if there is one, stands for the store of the
/// `running` gateway. With several nodes, each has its store in a subdirectory of it.
fn includes_store(configured: Option<&Path>, running: Option<&Path>) -> bool {
    let Some(configured) = configured else {
        return true;
    };
    let Ok(configured) = std::path::absolute(configured) else {
        return false;
    };
    running.and_then(Path::parent) == Some(configured.as_path())
}

/// Returns whether the init process is `slimfaas gateway`.
fn is_gateway_container() -> bool {
    std::fs::read("/proc/1/cmdline").is_ok_and(|command| command.ends_with(b"slimfaas\0gateway\0"))
}

fn connect(dir: &Path) -> Result<Option<UnixStream>> {
    admin_socket::connect(dir).with_context(|| {
        format!(
            "cannot open {}; run this as the gateway's user",
            dir.display()
        )
    })
}

/// Locks the directory, and serves one request. Returns `None` if the directory is in use.
fn serve_offline(runtime: &Runtime, config: &Config, dir: &Path) -> Result<Option<UnixStream>> {
    // The gateway could not open the files that root would create.
    if rustix::process::geteuid().is_root()
        && let Some(owner) = store_owner(dir)
        && owner != rustix::process::Uid::ROOT.as_raw()
    {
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

/// Returns the user id of the store's database, or of its directory if there is no database yet.
fn store_owner(dir: &Path) -> Option<u32> {
    let database = dir.join("store.redb");
    let metadata = database.metadata().or_else(|_| dir.metadata()).ok()?;
    Some(metadata.uid())
}

/// Waits for a successful reply, and returns the stream that follows it.
pub(super) fn await_reply(stream: UnixStream) -> Result<BufReader<UnixStream>> {
    let mut stream = BufReader::new(stream);
    let reply: AdminReply = admin_socket::receive(&mut stream)
        .context("the gateway did not answer, and may still execute the command; see its log")?;

    reply.map_err(|reason| anyhow!(reason))?;
    Ok(stream)
}

/// Waits before the next poll.
pub(super) fn pause(runtime: &Runtime) {
    runtime.block_on(async { tokio::time::sleep(POLL_INTERVAL).await });
}

async fn get(url: &Uri, path: &str, token: &str) -> Result<OpenResponse> {
    let (address, host) = client::target(url)?;
    let request = Request::get(path)
        .header(header::HOST, host)
        .header(header::AUTHORIZATION, format!("Bearer {token}"))
        .body(Full::default())?;

    let stream = net::connect(&address, CONNECT_TIMEOUT).await?;
    connection::send_request(stream, request, IDLE_TIMEOUT).await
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configured_directory_stands_for_the_store_of_its_first_node() {
        let running = Some(Path::new("/data/slimfaas-0"));

        assert!(includes_store(None, running));
        assert!(includes_store(Some(Path::new("/data")), running));
        assert!(!includes_store(Some(Path::new("/other")), running));
    }
}
