//! Describes why queued calls wait, and what ends each wait. Pure.

use slimfaas_config::plural::counted;
use slimfaas_model::queue::wait::WaitReason;

/// The state of a function's queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueSummary {
    /// Queued requests that keep the function awake.
    pub pending: u64,
    /// Number of dead letters.
    pub dead: u64,
    /// Number of calls that wait, for each reason that applies.
    pub waits: Vec<(WaitReason, u64)>,
    /// The HTTP status that has caused the latest retry, if it is known.
    pub retry_cause: Option<u16>,
    /// Result callbacks to other servers that wait, or are dead letters.
    pub undelivered_callbacks: u64,
    /// The function's `ReplicaMax`, if it has that many replicas.
    pub reached_replica_max: Option<u32>,
}

impl QueueSummary {
    /// Returns whether calls wait for a reason that the function's owner has not declared.
    pub(super) fn is_held_back(&self) -> bool {
        self.waits.iter().any(|(reason, _)| {
            matches!(reason, WaitReason::RetryBudget | WaitReason::UnreadResults)
        })
    }

    fn has_waiting_retries(&self) -> bool {
        self.waits
            .iter()
            .any(|(reason, _)| matches!(reason, WaitReason::RetryDelay | WaitReason::RetryBudget))
    }

    /// Returns a sentence for each wait of the function `name`, each after a space.
    pub(super) fn describe_waits(&self, name: &str) -> String {
        let mut text = String::new();
        for &(reason, count) in &self.waits {
            let calls = counted(count, "queued call");
            let verb = if count == 1 { "waits" } else { "wait" };
            let cause = match (reason, self.reached_replica_max) {
                (WaitReason::ConcurrencyLimit, Some(max)) => format!(
                    "for a free slot; it has reached its ReplicaMax of {max}, so raise that in \
                     SlimFaas/Scale, or raise NumberParallelRequestPerPod or NumberParallelRequest"
                ),
                _ => cause_and_remedy(reason, name),
            };
            text += &format!(" {calls} {verb} {cause}.");
        }

        if let Some(status) = self.retry_cause
            && self.has_waiting_retries()
        {
            text += &format!(" The latest retry was caused by the status {status}.");
        }

        if self.undelivered_callbacks > 0 {
            let callbacks = counted(self.undelivered_callbacks, "undelivered result callback");
            text += &format!(
                " It has {callbacks}; repair the receiver, and replay the dead ones, which \
                 `slimfaas queue` lists."
            );
        }
        text
    }
}

fn cause_and_remedy(reason: WaitReason, name: &str) -> String {
    let text = match reason {
        WaitReason::StartTime => "for the start time that the caller has set",
        WaitReason::OrderingKey => "for an earlier call with the same ordering key to end",
        WaitReason::RetryDelay => &format!("for a retry; see `slimfaas logs {name}`"),
        WaitReason::RetryBudget => {
            "for the retry budget, because calls keep failing; repair the function"
        }
        WaitReason::UnreadResults => &format!(
            "because unread results fill a client's share; read them, replay their dead \
             callbacks in the receiver's queue, or set WhenFull to DropOldest. `slimfaas queue \
             clients {name}` names the client, which is this whole namespace for callbacks to \
             another one"
        ),
        WaitReason::Paused => {
            &format!("because the queue is paused; run `slimfaas queue resume {name}`")
        }
        WaitReason::NoReplica => "for a replica that takes calls",
        WaitReason::ConcurrencyLimit => {
            "for a free slot; add replicas, or raise NumberParallelRequestPerPod or \
 NumberParallelRequest"
        }
        WaitReason::RateLimit => "for the rate limit; raise MaxRequestsPerSecond",
        WaitReason::CompletionReport => {
            "for a completion report after a 202; if 202 means done, set AcceptedIsSuccess"
        }
    };
    text.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_status_only_while_a_retry_waits() {
        for (reason, is_named) in [
            (WaitReason::RetryDelay, true),
            (WaitReason::RetryBudget, true),
            (WaitReason::Paused, false),
        ] {
            let queue = QueueSummary {
                waits: vec![(reason, 2)],
                retry_cause: Some(503),
                ..QueueSummary::default()
            };
            let text = queue.describe_waits("shop");
            assert_eq!(text.contains("status 503"), is_named, "{text}");
        }
    }

    #[test]
    fn suggested_commands_name_the_function() {
        for (reason, command) in [
            (WaitReason::RetryDelay, "`slimfaas logs shop`"),
            (WaitReason::UnreadResults, "`slimfaas queue clients shop`"),
            (WaitReason::Paused, "`slimfaas queue resume shop`"),
        ] {
            let text = cause_and_remedy(reason, "shop");
            assert!(text.contains(command), "{text}");
        }
    }
}
