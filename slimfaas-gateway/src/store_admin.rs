//! The Unix socket through which `slimfaas store` administers a gateway's store: its protocol,
//! server and address.
//!
//! A connection carries one [`AdminRequest`] and one [`AdminReply`], each as a line of JSON. A
//! backup follows the request to restore it, or the reply to take it. Only the gateway's user and
//! root are served: they can read and delete the files anyway, so no token is needed.

mod status;

use std::fs::{File, Permissions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use slimfaas_store::state::inventory::Inventory;
use slimfaas_store::{AdminError, StoreAdmin, filesystem};
use tokio::sync::Semaphore;

pub(crate) use self::status::store_status;
pub use self::status::{format_bytes, format_status};

const SOCKET_FILE: &str = "admin.sock";

/// Time without progress after which a transfer is aborted, as it excludes other operations.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of connections that are served at once. Each takes a thread.
const CONNECTIONS_MAX: usize = 4;

/// Maximum size of a request or a reply, without its backup.
const LINE_BYTES_MAX: u64 = 1 << 20;

/// Delay before the socket is created again, for example on a disk that was full.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A method of [`StoreAdmin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminOperation {
    /// See [`StoreAdmin::status`].
    Status,
    /// See [`StoreAdmin::backup`].
    Backup,
    /// See [`StoreAdmin::restore`].
    Restore,
    /// See [`StoreAdmin::recover`].
    Recover,
    /// See [`StoreAdmin::reset`].
    Reset,
}

/// The client's message.
#[derive(Serialize, Deserialize)]
pub struct AdminRequest {
    /// The operation to execute.
    pub operation: AdminOperation,
    /// True to skip its safety checks.
    pub force: bool,
}

/// The server's message. The status or a backup follows it, if the request was for one. A restore
/// or a reset is followed by the description of what it has discarded, or by null.
pub type AdminReply = Result<(), String>;

/// Writes a message.
///
/// # Errors
///
/// Fails if the connection does.
pub fn send(mut stream: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(format!("{}\n", serde_json::to_string(message)?).as_bytes())
}

/// Reads a message.
///
/// # Errors
///
/// Fails if the connection ends or times out, or the message is malformed.
pub fn receive<T: DeserializeOwned>(stream: impl BufRead) -> io::Result<T> {
    let mut line = String::new();
    stream.take(LINE_BYTES_MAX).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

/// Connects to the gateway whose store is in `dir`. Returns `None` if none listens there.
///
/// # Errors
///
/// Fails if this user may not open the directory or the socket.
pub fn connect(dir: &Path) -> io::Result<Option<UnixStream>> {
    match with_socket_path(dir, |address| UnixStream::connect(address)) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(None),
        connected => filesystem::if_exists(connected),
    }
}

/// Names the socket by a descriptor of its directory if the path exceeds the 108 bytes of an
/// address (`unix(7)`).
fn with_socket_path<T>(dir: &Path, open: impl FnOnce(&str) -> io::Result<T>) -> io::Result<T> {
    let path = dir.join(SOCKET_FILE);
    if std::os::unix::net::SocketAddr::from_pathname(&path).is_ok()
        && let Some(path) = path.to_str()
    {
        return open(path);
    }

    let dir = File::open(dir)?;
    open(&format!("/proc/self/fd/{}/{SOCKET_FILE}", dir.as_raw_fd()))
}

/// Serves the socket until it is aborted.
pub(crate) async fn run(admin: StoreAdmin) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut has_warned = false;

    loop {
        if let Err(error) = listen(&admin, &permits).await
            && !has_warned
        {
            has_warned = true;
            tracing::warn!(
                %error,
                "failed to listen on {SOCKET_FILE} for `slimfaas store`; will retry"
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Binds the admin socket, and serves each connection on a blocking thread that holds a permit.
async fn listen(admin: &StoreAdmin, permits: &Arc<Semaphore>) -> io::Result<()> {
    let listener = admin
        .spawn(|admin| with_socket_path(&admin.volume().dir, bind))
        .await??;
    let listener = tokio::net::UnixListener::from_std(listener)?;

    loop {
        let permit = Arc::clone(permits)
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        let (stream, _) = listener.accept().await?;

        // Another user may have connected before `bind` restricted the socket's permissions.
        if !is_root_or_current_user(stream.peer_cred()?.uid()) {
            continue;
        }

        let stream = stream.into_std()?;
        admin.spawn(move |admin| {
            let _permit = permit;
            serve_connection(admin, &stream);
        });
    }
}

fn is_root_or_current_user(uid: u32) -> bool {
    uid == 0 || uid == rustix::process::geteuid().as_raw()
}

/// Replaces the socket of a former process: this one has the lock on the directory.
fn bind(address: &str) -> io::Result<UnixListener> {
    filesystem::if_exists(std::fs::remove_file(address))?;
    let listener = UnixListener::bind(address)?;
    std::fs::set_permissions(address, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Executes the request of an authorized connection. Blocks.
pub fn serve_connection(admin: &StoreAdmin, stream: &UnixStream) {
    if let Err(error) = execute(admin, stream) {
        tracing::debug!(%error, "lost the connection of `slimfaas store`");
    }
}

fn execute(admin: &StoreAdmin, stream: &UnixStream) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    stream.set_write_timeout(Some(IDLE_TIMEOUT))?;

    let mut input = BufReader::new(stream);
    let AdminRequest { operation, force } = receive(&mut input)?;

    match operation {
        AdminOperation::Status => {
            send(stream, &AdminReply::Ok(()))?;
            send(stream, &store_status(&admin.status()))
        }
        AdminOperation::Backup => send_backup(admin, stream),
        AdminOperation::Restore => send_discarded(stream, admin.restore(input, force)),
        AdminOperation::Recover => send_reply(stream, admin.recover(force)),
        AdminOperation::Reset => send_discarded(stream, admin.reset(force)),
    }
}

fn send_backup(admin: &StoreAdmin, stream: &UnixStream) -> io::Result<()> {
    match admin.backup() {
        Ok(backup) => {
            send(stream, &AdminReply::Ok(()))?;
            backup.write_to(stream);
            Ok(())
        }
        Err(error) => send_reply(stream, Err(error)),
    }
}

fn send_discarded(stream: &UnixStream, outcome: Result<Inventory, AdminError>) -> io::Result<()> {
    let discarded = match outcome {
        Ok(discarded) if discarded.is_empty() => None,
        Ok(discarded) => Some(discarded.to_string()),
        Err(error) => return send_reply(stream, Err(error)),
    };

    send(stream, &AdminReply::Ok(()))?;
    send(stream, &discarded)
}

fn send_reply(stream: &UnixStream, outcome: Result<(), impl ToString>) -> io::Result<()> {
    let reply: AdminReply = outcome.map_err(|error| error.to_string());
    send(stream, &reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_a_stale_socket_in_a_directory_with_a_long_path() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("d".repeat(200));
        std::fs::create_dir(&dir).unwrap();
        assert!(connect(&dir).unwrap().is_none());

        drop(with_socket_path(&dir, bind).unwrap());
        let _listener = with_socket_path(&dir, bind).unwrap();

        assert!(connect(&dir).unwrap().is_some());
        let socket = std::fs::metadata(dir.join(SOCKET_FILE)).unwrap();
        assert_eq!(socket.permissions().mode() & 0o777, 0o600);
    }
}
