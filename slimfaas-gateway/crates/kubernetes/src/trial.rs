//! Trial connections, which show whether a gateway could relay a caller to a pod.
//!
//! A network plugin, a firewall or a security group may be in the way, and the gateway can read none
//! of them. So it connects once before it lets the pod stop (rule 7.1 of the sleep rules).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use slimfaas_platform::clock;
use slimfaas_platform::net::TcpStream;

use crate::index::policies::{TrialOutcome, TrialOutcomes};
use crate::index::replicas::TrialAddresses;

/// Time for which a port is tried. Some network plugins need seconds to route to a new pod.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after an attempt that the network has rejected.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of ports of one pod that are tried at once.
const PORTS_AT_ONCE: usize = 8;

/// Opens a TCP connection, and closes it without sending anything.
pub type Connect = fn(SocketAddr) -> BoxFuture<'static, io::Result<()>>;

/// The [`Connect`] of a real network.
pub fn connect_by_tcp(address: SocketAddr) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(async move { TcpStream::connect(address).await.map(drop) })
}

/// Tries the `ports` of one pod.
pub(crate) async fn run(connect: Connect, pod: TrialAddresses, ports: Vec<u16>) -> TrialOutcomes {
    stream::iter(ports)
        .map(|port| async move { (port, try_port(connect, pod, port).await) })
        .buffer_unordered(PORTS_AT_ONCE)
        .collect()
        .await
}

async fn try_port(connect: Connect, pod: TrialAddresses, port: u16) -> TrialOutcome {
    let outcome = try_address(connect, SocketAddr::new(pod.primary, port)).await;
    if outcome == TrialOutcome::Refused
        && let Some(secondary) = pod.secondary
        && try_address(connect, SocketAddr::new(secondary, port)).await == TrialOutcome::Connected
    {
        // The server may have begun to listen in both families meanwhile.
        return match try_address(connect, SocketAddr::new(pod.primary, port)).await {
            TrialOutcome::Refused => TrialOutcome::OtherIpFamily,
            outcome => outcome,
        };
    }
    outcome
}

async fn try_address(connect: Connect, address: SocketAddr) -> TrialOutcome {
    let deadline = clock::now() + TIMEOUT;
    while let Ok(result) = tokio::time::timeout_at(deadline, connect(address)).await {
        match result {
            Ok(()) => return TrialOutcome::Connected,
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                return TrialOutcome::Refused;
            }
            Err(_) if clock::now() + PAUSE >= deadline => break,
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
    TrialOutcome::Unreachable
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    fn connect(address: SocketAddr) -> BoxFuture<'static, io::Result<()>> {
        match address.port() {
            1 => Box::pin(ready(Ok(()))),
            2 if address.is_ipv6() => Box::pin(ready(Ok(()))),
            2 | 3 => Box::pin(ready(Err(io::ErrorKind::ConnectionRefused.into()))),
            4 => Box::pin(ready(Err(io::ErrorKind::HostUnreachable.into()))),
            _ => Box::pin(pending()),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn tells_a_closed_port_from_a_blocked_one() {
        use TrialOutcome::{Connected, OtherIpFamily, Refused, Unreachable};

        let pod = TrialAddresses {
            primary: "10.0.0.1".parse().unwrap(),
            secondary: "fd00::1".parse().ok(),
        };
        let started_at = clock::now();

        let outcomes = run(connect, pod, vec![1, 2, 3, 4, 5]).await;

        let expected = [Connected, OtherIpFamily, Refused, Unreachable, Unreachable];
        assert_eq!(Vec::from_iter(outcomes.into_values()), expected);
        assert_eq!(started_at.elapsed(), TIMEOUT);
    }
}
