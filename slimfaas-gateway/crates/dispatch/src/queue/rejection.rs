//! Maps errors of the store to rejections, for all routes that use it.

use slimfaas_proxy::queued::LOGGED_BODY_BYTES_MAX;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_store::StoreError;
use slimfaas_store::status::ProblemKind;

/// Returns the rejection for `error`, and logs the causes that neither it nor the store reports.
pub fn store_rejection(error: StoreError) -> Rejection {
    match error {
        StoreError::TooLarge => Rejection::BodyTooLarge {
            limit: LOGGED_BODY_BYTES_MAX as u64,
        },
        StoreError::Busy => Rejection::QueueFull {
            limit: "requests being stored",
        },
        StoreError::Divided => Rejection::GatewayUnreached,
        StoreError::Unavailable(ProblemKind::DiskFull) => Rejection::StorageFull,
        StoreError::Unavailable(_) | StoreError::Stopped => Rejection::QueueUnavailable,
        StoreError::NotAccepted | StoreError::Unknown => {
            tracing::warn!(%error, "the store is unavailable");
            Rejection::QueueUnavailable
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_507_and_other_problems_are_503() {
        for (problem, status) in [
            (ProblemKind::DiskFull, 507),
            (ProblemKind::DiskStalled, 503),
        ] {
            let response =
                store_rejection(StoreError::Unavailable(problem)).into_response::<bytes::Bytes>();
            assert_eq!(response.status().as_u16(), status);
            assert!(String::from_utf8_lossy(response.body()).contains("slimfaas store status"));
        }
    }
}
