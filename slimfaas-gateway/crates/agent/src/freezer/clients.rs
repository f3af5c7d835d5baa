//! Whether clients keep connections to a pod.
//!
//! Only the kernel's table of all connections says so, and reading it takes milliseconds, for which a thaw must not wait. So
//! another thread does it, and only if the pod's number of sockets has changed since the last time that there was none.

use std::io;
use std::path::Path;

use futures::FutureExt as _;
use slimfaas_runtime::net::connections;
use tokio::task::JoinHandle;

#[derive(Default)]
pub(super) struct Clients {
    /// The pod's number of sockets when no client was connected.
    unconnected: Option<u64>,
    /// Resolves to the number of sockets, and then of connections.
    search: Option<JoinHandle<io::Result<(u64, usize)>>>,
}

impl Clients {
    /// `None`: the answer follows soon. `process`: any of the pod. `proc`: the node's procfs.
    pub(super) fn are_connected(&mut self, proc: &Path, process: u32) -> io::Result<Option<bool>> {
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
        if connected > 0 {
            return Ok(Some(true));
        }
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
            if let Some(are) = clients.are_connected(Path::new("/proc"), process).expect("readable") {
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
