//! Detects open client connections to a pod. Connections for scrapes do not count, since collectors never close them.
//!
//! Reading the kernel's connection table takes milliseconds, which must not delay a thaw. Another thread therefore
//! reads it, and only if the pod's number of sockets has changed since the pod last had no clients.

use std::io;
use std::path::Path;

use futures::FutureExt as _;
use slimfaas_ebpf::contract::ConnectionKey;
use slimfaas_runtime::net::connections;
use tokio::task::JoinHandle;

#[derive(Default)]
pub(super) struct Clients {
    /// The pod's number of sockets when no client was connected.
    unconnected: Option<u64>,
    /// Connections for scrapes were open at the last count.
    pub(super) has_scrapes: bool,
    /// The running count.
    search: Option<JoinHandle<io::Result<SocketCount>>>,
}

/// The number of sockets, and the inbound connections.
type SocketCount = (u64, Vec<ConnectionKey>);

impl Clients {
    /// Returns whether clients are connected, or `None` while the count is running. `process` is any PID in the pod,
    /// and `proc` is the node's procfs.
    pub(super) fn are_connected(
        &mut self,
        proc: &Path,
        process: u32,
        is_scrape: impl Fn(ConnectionKey) -> bool,
    ) -> io::Result<Option<bool>> {
        if self.unconnected == Some(connections::sockets_of(proc, process)?) {
            return Ok(Some(false));
        }
        let Some(search) = &mut self.search else {
            let proc = proc.to_owned();
            let search =
                move || Ok((connections::sockets_of(&proc, process)?, connections::to_servers_of(&proc, process)?));
            self.search = Some(tokio::task::spawn_blocking(search));
            return Ok(None);
        };
        let Some(found) = search.now_or_never() else { return Ok(None) };
        self.search = None;
        let (sockets, connected) = found.map_err(io::Error::other)??;
        if !connected.iter().copied().all(is_scrape) {
            return Ok(Some(true));
        }
        self.has_scrapes = !connected.is_empty();
        // Compared with the current number by the next call.
        self.unconnected = Some(sockets);
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn connections_are_found() {
        let mut clients = Clients::default();
        let process = std::process::id();
        let mut answer = async || loop {
            if let Some(are) = clients.are_connected(Path::new("/proc"), process, |_| false).expect("readable") {
                return are;
            }
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        };
        let server = TcpListener::bind("127.0.0.1:0").expect("a port");
        let client = TcpStream::connect(server.local_addr().expect("bound")).expect("accepted");
        assert!(answer().await);
        drop((client, server));
    }
}
