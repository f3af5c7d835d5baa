//! All sockets are opened here, so that a simulation can replace them.

pub mod client;
#[cfg(target_os = "linux")]
pub mod connections;
pub mod egress;
pub mod https;
#[cfg(target_os = "linux")]
pub mod socket_options;
pub mod status;
pub mod upstream;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use slimfaas_model::net::address::Address;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::TcpSocket;
pub use tokio::net::{TcpListener, TcpStream};

/// Connections that wait to be accepted, per listening socket. Linux caps it at
/// `net.core.somaxconn` (4096).
const BACKLOG: i32 = 4096;

/// Idle time of an outbound connection before TCP keepalive probes start.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);

/// Unsent bytes at which a socket accepts no more (`TCP_NOTSENT_LOWAT`). By default, the kernel
/// buffers up to 4 MiB for a peer that does not read, and cgroup v2 charges them to the container.
/// Bytes in flight are not limited.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 64 << 10;

/// Opens a listener that shares its port with those of the other cores (`SO_REUSEPORT`).
///
/// # Errors
///
/// Fails if the socket cannot be created or bound.
pub fn listen(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    listen_with(address, |_| Ok(()))
}

/// Opens a listener like [`listen`] for clients. Their connections inherit `TCP_NODELAY`, a limit
/// on unsent data, and a timeout of twice `idle` for peers that have disappeared or do not
/// acknowledge data. With `keeps_syns`, the kernel can [identify](socket_options::keep_syns) them.
///
/// # Errors
///
/// Fails if the socket cannot be created or bound, or the kernel rejects an option.
#[cfg(target_os = "linux")]
pub fn listen_for_clients(
    address: SocketAddr,
    idle: Duration,
    keeps_syns: bool,
) -> io::Result<std::net::TcpListener> {
    listen_with(address, |socket| {
        // Sandboxes such as gVisor lack the option, and cannot use node agents anyway.
        if keeps_syns && let Err(error) = socket_options::keep_syns(socket) {
            tracing::info!(
                %error,
                %address,
                "failed to enable TCP_SAVE_SYN; callers are identified by address"
            );
        }

        socket.set_tcp_nodelay(true)?;
        socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
        socket.set_tcp_keepalive(&keepalive(idle))?;
        socket.set_tcp_user_timeout(Some(idle * 2))
    })
}

/// Calls `configure` before the socket listens: a connection inherits the options at its handshake,
/// not at `accept`.
fn listen_with(
    address: SocketAddr,
    configure: impl FnOnce(&Socket) -> io::Result<()>,
) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    #[cfg(target_os = "linux")]
    socket.set_reuse_port(true)?;
    socket.set_nonblocking(true)?;

    socket.bind(&address.into())?;
    configure(&socket)?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Returns keepalive settings that detect a dead peer within twice `idle`.
fn keepalive(idle: Duration) -> TcpKeepalive {
    const PROBES: u32 = 3;
    /// The kernel takes whole seconds, and rejects zero.
    const DELAY_MIN: Duration = Duration::from_secs(1);

    TcpKeepalive::new()
        .with_time(idle.max(DELAY_MIN))
        .with_interval((idle / PROBES).max(DELAY_MIN))
        .with_retries(PROBES)
}

/// Checks that no other process listens on `address`, since [`listen`] would share the port with
/// it.
///
/// # Errors
///
/// Fails if the address is in use or cannot be bound.
pub fn check_unused(address: SocketAddr) -> io::Result<()> {
    // Only bound: a listener would accept connections and reset them.
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;

    socket.bind(&address.into())
}

/// Returns whether the node agent's eBPF programs identify callers on this node. They answer on any
/// socket, even an unconnected one.
pub fn kernel_identifies_callers() -> bool {
    #[cfg(target_os = "linux")]
    if let Ok(socket) = Socket::new(Domain::IPV4, Type::STREAM, None) {
        return matches!(socket_options::kernel_caller(&socket), Ok(Some(_)));
    }
    false
}

/// Resolves `host:port` to all its socket addresses.
///
/// # Errors
///
/// Fails if the text is malformed or the DNS lookup fails.
pub async fn resolve(host_and_port: &str) -> io::Result<Vec<SocketAddr>> {
    Ok(tokio::net::lookup_host(host_and_port).await?.collect())
}

/// Connects with `TCP_NODELAY` and keepalive, so that reads fail within a minute if the peer has
/// disappeared.
///
/// # Errors
///
/// Fails if name resolution or the connection fails, or after `timeout`.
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
    let socket = SockRef::from(&stream);
    #[cfg(target_os = "linux")]
    socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    socket.set_tcp_keepalive(&keepalive(KEEPALIVE_IDLE))?;
    Ok(stream)
}

/// Connects without the identity that node agents give this process, so that guards treat it as an
/// external caller.
///
/// # Errors
///
/// Fails if the connection fails.
pub async fn connect_anonymously(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };

    #[cfg(target_os = "linux")]
    SockRef::from(&socket).set_priority(slimfaas_ebpf::contract::ANONYMOUS_PRIORITY)?;
    socket.connect(address).await
}

/// Listens on all addresses, with IPv6 if the machine supports it.
///
/// # Errors
///
/// Fails if the port cannot be bound.
pub fn listen_everywhere(port: u16) -> io::Result<TcpListener> {
    let dual_stack = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
    let ipv4_only = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));

    let listener = listen(dual_stack).or_else(|_| listen(ipv4_only))?;
    TcpListener::from_std(listener)
}

/// Limits the kernel's queues of a stream, in bytes, so that urgent data does not wait behind more
/// than that.
///
/// # Errors
///
/// Fails if the kernel rejects a socket option.
#[cfg(target_os = "linux")]
pub fn limit_queues(stream: &TcpStream, unsent: u32, unread: usize) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_notsent_lowat(unsent)?;
    socket.set_recv_buffer_size(unread)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_connections_inherit_the_listeners_options() {
        let listener =
            listen_for_clients(([127, 0, 0, 1], 0).into(), Duration::from_secs(30), true).unwrap();
        listener.set_nonblocking(false).unwrap();
        let _client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().unwrap();

        let socket = SockRef::from(&accepted);
        assert!(socket.tcp_nodelay().unwrap());
        assert!(socket.keepalive().unwrap());
        assert_eq!(
            socket.tcp_keepalive_time().unwrap(),
            Duration::from_secs(30)
        );
        assert_eq!(
            socket.tcp_keepalive_interval().unwrap(),
            Duration::from_secs(10)
        );
        assert_eq!(
            socket.tcp_user_timeout().unwrap(),
            Some(Duration::from_secs(60))
        );
    }

    #[test]
    fn no_client_connects_before_the_options_are_set() {
        listen_with(([127, 0, 0, 1], 0).into(), |socket| {
            let address = socket.local_addr()?.as_socket().unwrap();
            let error = std::net::TcpStream::connect(address).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
            Ok(())
        })
        .unwrap();
    }

    #[tokio::test]
    async fn outbound_connections_use_keepalive() {
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        let address = Address::Socket(listener.local_addr().unwrap());
        let stream = connect(&address, Duration::from_secs(60)).await.unwrap();

        let socket = SockRef::from(&stream);
        assert!(socket.tcp_nodelay().unwrap());
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), KEEPALIVE_IDLE);
        assert_eq!(socket.tcp_keepalive_retries().unwrap(), 3);
    }

    #[tokio::test]
    async fn listens_everywhere_in_each_ip_family_of_the_machine() {
        let listener = listen_everywhere(0).unwrap();
        let port = listener.local_addr().unwrap().port();

        for loopback in ["127.0.0.1", "::1"] {
            let has_family = std::net::TcpListener::bind((loopback, 0)).is_ok();
            let connected = std::net::TcpStream::connect((loopback, port));
            assert_eq!(connected.is_ok(), has_family, "{loopback}");
        }
    }
}
