//! The address and the protocol of the Unix socket through which `slimfaas store` reaches a
//! gateway's [`StoreAdmin`](crate::StoreAdmin).
//!
//! A connection carries one [`AdminRequest`] and one [`AdminReply`], each as a line of JSON. A
//! backup follows the request to restore it, or the reply to take it.

use std::fs::{File, Permissions};
use std::io::{self, BufRead, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::filesystem;

/// Name of the socket in the store's directory.
pub const SOCKET_FILE: &str = "admin.sock";

/// Maximum size of a request or a reply, without its backup.
const LINE_BYTES_MAX: u64 = 1 << 20;

/// A method of [`crate::StoreAdmin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminOperation {
    /// See [`crate::StoreAdmin::status`].
    Status,
    /// See [`crate::StoreAdmin::backup`].
    Backup,
    /// See [`crate::StoreAdmin::restore`].
    Restore,
    /// See [`crate::StoreAdmin::recover`].
    Recover,
    /// See [`crate::StoreAdmin::reset`].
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

/// Creates the socket in `dir`, which this process must have locked. The listener is non-blocking.
///
/// # Errors
///
/// Fails if the directory is not writable.
pub fn listen(dir: &Path) -> io::Result<UnixListener> {
    with_socket_path(dir, bind)
}

/// Replaces the socket of a former process: this one has the lock on the directory.
fn bind(address: &str) -> io::Result<UnixListener> {
    filesystem::if_exists(std::fs::remove_file(address))?;
    let listener = UnixListener::bind(address)?;
    std::fs::set_permissions(address, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_a_stale_socket_in_a_directory_with_a_long_path() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("d".repeat(200));
        std::fs::create_dir(&dir).unwrap();
        assert!(connect(&dir).unwrap().is_none());

        drop(listen(&dir).unwrap());
        let _listener = listen(&dir).unwrap();

        assert!(connect(&dir).unwrap().is_some());
        let socket = std::fs::metadata(dir.join(SOCKET_FILE)).unwrap();
        assert_eq!(socket.permissions().mode() & 0o777, 0o600);
    }
}
