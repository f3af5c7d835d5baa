//! Distinguishes a Service that does not route to a ready pod yet from a URL that is misconfigured.

use std::time::Duration;

use slimfaas_platform::clock::Tick;

/// Maximum time for EndpointSlices, kube-proxy and DNS to follow a pod. CoreDNS commonly caches
/// answers for 30 seconds.
const SERVICE_LAG_MAX: Duration = Duration::from_secs(45);

/// A connection failure that may be caused by the URL instead of the pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UrlFailure {
    /// The TLS handshake failed.
    Tls,
    /// A Service did not accept the connection.
    Service,
}

/// The state of connections to an endpoint's URL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Reachability {
    /// No failure points to the URL.
    #[default]
    Reachable,
    /// Connections to a Service fail, and requests wait for it.
    Lagging {
        /// Time of the first failure.
        since: Tick,
    },
    /// TLS fails, or a Service has failed for longer than it can lag. Requests do not wait.
    Misconfigured,
}

impl Reachability {
    /// Returns the state after a failed connection attempt to a Service.
    pub(crate) fn after_service_failure(self, now: Tick) -> Self {
        match self {
            Self::Reachable => Self::Lagging { since: now },
            Self::Lagging { since } if now < since + SERVICE_LAG_MAX => self,
            Self::Lagging { .. } | Self::Misconfigured => Self::Misconfigured,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_lags_for_a_limited_time_after_its_first_failure() {
        let since = Tick(1);
        let state = Reachability::Reachable.after_service_failure(since);
        let state = state.after_service_failure(since + SERVICE_LAG_MAX / 2);
        assert_eq!(state, Reachability::Lagging { since });
        assert_eq!(
            state.after_service_failure(since + SERVICE_LAG_MAX),
            Reachability::Misconfigured
        );
    }
}
