//! All sockets are opened here, so that a simulation can replace them.

pub mod client;
pub mod connections;
pub mod https;
pub mod socket_options;

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use slimfaas_model::address::Address;
pub use tokio::net::tcp::{OwnedReadHalf as ReadHalf, OwnedWriteHalf as WriteHalf};
pub use tokio::net::{TcpListener, TcpStream};

/// Connections that wait to be accepted, per listening socket. Linux caps it at `net.core.somaxconn` (4096).
const BACKLOG: u32 = 4096;

/// For which a peer that was connected to may not answer the kernel.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// A listening socket that shares its port with the other cores' sockets.
pub fn listen(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    use socket2::{Domain, Protocol, Socket, Type};
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(i32::try_from(BACKLOG).unwrap_or(i32::MAX))?;
    Ok(socket.into())
}

/// Sets options that accepted connections inherit: no Nagle's algorithm, and an end within twice `silence` if the peer
/// has disappeared or does not acknowledge data.
pub fn prepare_accepted(listener: &std::net::TcpListener, silence: Duration) -> io::Result<()> {
    let socket = socket2::SockRef::from(listener);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&keepalive(silence))?;
    socket.set_tcp_user_timeout(Some(silence * 2))
}

/// Notices within twice `silence` that the peer has disappeared.
fn keepalive(silence: Duration) -> socket2::TcpKeepalive {
    const PROBES: u32 = 3;
    let interval = (silence / PROBES).max(Duration::from_secs(1));
    let keepalive = socket2::TcpKeepalive::new().with_time(silence.max(Duration::from_secs(1)));
    keepalive.with_interval(interval).with_retries(PROBES)
}

/// Fails if another process listens there: [`listen`] would share the port with it.
pub fn check_unused(address: SocketAddr) -> io::Result<()> {
    use socket2::{Domain, Socket, Type};
    // Only bound: a listener would accept connections and reset them.
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())
}

/// Resolves an address.
pub async fn resolve(address: &Address) -> io::Result<SocketAddr> {
    match address {
        Address::Socket(address) => Ok(*address),
        Address::Host(host, port) => {
            let mut found = tokio::net::lookup_host((&**host, *port)).await?;
            found.next().ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the name has no address"))
        }
    }
}

/// Whether the node agent's eBPF programs identify callers on this node. They answer on any socket, even an
/// unconnected one.
pub fn kernel_identifies_callers() -> bool {
    use socket2::{Domain, Socket, Type};
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None);
    socket.is_ok_and(|socket| matches!(socket_options::kernel_caller(&socket), Ok(Some(_))))
}

/// The addresses of `host:port`.
pub async fn resolve_all(host_and_port: &str) -> io::Result<Vec<SocketAddr>> {
    Ok(tokio::net::lookup_host(host_and_port).await?.collect())
}

/// Connects within `timeout`, without Nagle's algorithm. Reads fail within a minute if the peer has disappeared.
pub async fn connect(address: &Address, timeout: Duration) -> io::Result<TcpStream> {
    let connecting = async {
        match address {
            Address::Socket(address) => TcpStream::connect(address).await,
            Address::Host(host, port) => TcpStream::connect((&**host, *port)).await,
        }
    };
    let stream = tokio::time::timeout(timeout, connecting)
        .await
        .map_err(|_elapsed| io::Error::new(io::ErrorKind::TimedOut, "connect timed out"))??;
    stream.set_nodelay(true)?;
    socket2::SockRef::from(&stream).set_tcp_keepalive(&keepalive(SILENCE_MAX))?;
    Ok(stream)
}

/// Waits for a response and drives its connection in the same task.
pub async fn drive<T, E: From<hyper::Error>>(
    answer: impl Future<Output = Result<T, E>>,
    connection: impl Future<Output = hyper::Result<()>>,
) -> Result<T, E> {
    let mut answer = std::pin::pin!(answer);
    tokio::select! {
        // The response first: a server may close the connection right after it.
        biased;
        answer = &mut answer => answer,
        ended = connection => {
            ended?;
            answer.await
        }
    }
}

/// Limits the kernel's queues of a stream, in bytes, so that urgent data does not wait behind more than that.
pub fn limit_queues(stream: &TcpStream, unsent: u32, unread: usize) -> io::Result<()> {
    let socket = socket2::SockRef::from(stream);
    socket.set_tcp_notsent_lowat(unsent)?;
    socket.set_recv_buffer_size(unread)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_connections_inherit_the_listeners_options() {
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        prepare_accepted(&listener, Duration::from_secs(30)).unwrap();
        listener.set_nonblocking(false).unwrap();
        let _client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        let socket = socket2::SockRef::from(&accepted);
        assert!(socket.tcp_nodelay().unwrap() && socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), Duration::from_secs(30));
        assert_eq!(socket.tcp_keepalive_interval().unwrap(), Duration::from_secs(10));
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(Duration::from_secs(60)));
    }

    #[tokio::test]
    async fn servers_that_disappear_are_noticed() {
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        let address = Address::Socket(listener.local_addr().unwrap());
        let stream = connect(&address, Duration::from_secs(5)).await.unwrap();
        let socket = socket2::SockRef::from(&stream);
        assert!(socket.tcp_nodelay().unwrap() && socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), SILENCE_MAX);
        assert_eq!(socket.tcp_keepalive_retries().unwrap(), 3);
    }
}
