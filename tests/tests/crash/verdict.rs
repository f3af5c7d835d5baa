//! Checks a history for lost, phantom and needlessly repeated deliveries, and summarizes it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::history::{Call, Event, Kind};

/// Counts of a run.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    /// Requests acknowledged with 202.
    pub(super) accepted: usize,
    /// Requests that were definitely not stored, by status (0: the request could not be sent).
    pub(super) refused: BTreeMap<u16, usize>,
    /// Requests with an unknown outcome, and how many of them the function received.
    pub(super) unknown: usize,
    pub(super) unknown_delivered: usize,
    /// Requests that the function has answered with 200.
    pub(super) delivered: usize,
    /// Calls of the function.
    pub(super) deliveries: usize,
    /// Retries after a failed attempt, as configured.
    pub(super) retries: usize,
    /// Redeliveries after the loss of a node or of an attempt's result.
    pub(super) repeats: usize,
    /// Faults that may have caused a node's deliveries to be reassigned.
    pub(super) faults: usize,
    /// The longest time from a 202 to the request's first complete delivery, in microseconds.
    pub(super) slowest: u64,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let refused: usize = self.refused.values().sum();
        let by_status: Vec<String> = self
            .refused
            .iter()
            .map(|(status, count)| format!("{status}: {count}"))
            .collect();
        write!(
            f,
            "{} accepted, {refused} refused ({}), {} unknown ({} of them delivered); {} delivered in {} calls: {} \
             retries, {} repeats after {} faults; slowest {} ms",
            self.accepted,
            by_status.join(", "),
            self.unknown,
            self.unknown_delivered,
            self.delivered,
            self.deliveries,
            self.retries,
            self.repeats,
            self.faults,
            self.slowest / 1000
        )
    }
}

/// The events of one request.
#[derive(Default)]
struct Request<'a> {
    sent: Option<&'a Event>,
    reply: Option<&'a Event>,
    /// Starts of calls of the function, with their attempt numbers.
    calls: Vec<&'a Event>,
    done_at: Option<u64>,
    failed_attempts: BTreeSet<u32>,
}

/// Returns the summary of a run and all violations. `slots` is the concurrency limit, and so the
/// maximum number of redeliveries per fault.
pub(super) fn check_history(events: &[Event], slots: usize) -> (Summary, Vec<String>) {
    let (requests, mut summary) = gather(events);
    let mut violations = Vec::new();
    for (id, request) in &requests {
        check_request(id, request, &mut summary, &mut violations);
    }
    let most = slots * summary.faults;
    if summary.repeats > most {
        violations.push(format!(
            "{} repeated calls, and {} faults explain {most} at most",
            summary.repeats, summary.faults
        ));
    }
    (summary, violations)
}

fn gather(events: &[Event]) -> (BTreeMap<&str, Request<'_>>, Summary) {
    let mut requests: BTreeMap<&str, Request<'_>> = BTreeMap::new();
    let mut summary = Summary::default();
    for event in events {
        if event.call == Call::Disturb {
            summary.faults += usize::from(event.kind == Kind::Info);
            continue;
        }
        if event.call == Call::Drained {
            continue;
        }
        let request = requests.entry(&event.id).or_default();
        match (event.call, event.kind) {
            (Call::Enqueue, Kind::Invoke) => request.sent = Some(event),
            (Call::Enqueue, _) => request.reply = Some(event),
            (_, Kind::Invoke) => request.calls.push(event),
            (_, Kind::Ok) if event.status == Some(200) => {
                request.done_at = request.done_at.or(Some(event.at));
            }
            (_, Kind::Ok) => {
                request.failed_attempts.extend(event.try_number);
            }
            (_, Kind::Fail | Kind::Info) => {}
        }
    }
    (requests, summary)
}

fn check_request(
    id: &str,
    request: &Request<'_>,
    summary: &mut Summary,
    violations: &mut Vec<String>,
) {
    count_calls(request, summary);
    let Some(sent) = request.sent else {
        violations.push(format!("{id} was delivered and never sent"));
        return;
    };
    let request_ids: BTreeSet<_> = request.calls.iter().map(|call| &call.request_id).collect();
    if request_ids.len() > 1 {
        violations.push(format!(
            "{id} was sent once and delivered as {request_ids:?}"
        ));
    }
    if request.calls.iter().any(|call| call.at < sent.at) {
        violations.push(format!("{id} was delivered before it was sent"));
    }
    summary.delivered += usize::from(request.done_at.is_some());
    match request.reply.map(|reply| (reply.kind, reply)) {
        Some((Kind::Ok, reply)) => {
            summary.accepted += 1;
            match request.done_at {
                None => violations.push(format!(
                    "{id} ({:?}) was acknowledged and is lost",
                    reply.request_id
                )),
                Some(done) => summary.slowest = summary.slowest.max(done.saturating_sub(reply.at)),
            }
            if request_ids
                .iter()
                .any(|request_id| **request_id != reply.request_id)
            {
                violations.push(format!(
                    "{id} was acknowledged as {:?} and delivered as {request_ids:?}",
                    reply.request_id
                ));
            }
        }
        Some((Kind::Fail, reply)) => {
            *summary
                .refused
                .entry(reply.status.unwrap_or(0))
                .or_default() += 1;
            if !request.calls.is_empty() {
                violations.push(format!(
                    "{id} was refused ({:?}) and delivered",
                    reply.status
                ));
            }
        }
        _ => {
            summary.unknown += 1;
            summary.unknown_delivered += usize::from(!request.calls.is_empty());
        }
    }
}

/// Classifies each delivery as the first one, a retry (a new attempt number after a failed
/// attempt), or a repeat.
fn count_calls(request: &Request<'_>, summary: &mut Summary) {
    summary.deliveries += request.calls.len();
    let mut seen = BTreeSet::new();
    for (count, call) in request.calls.iter().enumerate() {
        let number = call.try_number.unwrap_or(0);
        let is_retry = number > 1
            && request.failed_attempts.contains(&(number - 1))
            && !seen.contains(&number);
        // A probe of a suspended queue that has failed is repeated under the same number.
        let follows_probe = seen.contains(&number) && request.failed_attempts.contains(&number);
        if is_retry || follows_probe {
            summary.retries += 1;
        } else if count > 0 {
            summary.repeats += 1;
        }
        seen.insert(number);
    }
}

/// Returns the longest time without a 202 after each of `kills`, in microseconds, sorted. Looks
/// `window` ahead, or until the next kill.
pub(super) fn outages(events: &[Event], kills: &[u64], window: u64) -> Vec<u64> {
    let is_accepted = |event: &&Event| event.call == Call::Enqueue && event.kind == Kind::Ok;
    let accepted: Vec<u64> = events
        .iter()
        .filter(is_accepted)
        .map(|event| event.at)
        .collect();
    let ends = kills.iter().skip(1).copied().chain([u64::MAX]);
    let mut longest: Vec<u64> = kills
        .iter()
        .zip(ends)
        .map(|(kill, end)| {
            let within = accepted
                .iter()
                .filter(|at| (*kill..end.min(kill + window)).contains(*at));
            let mut last = *kill;
            let gaps = within
                .map(|at| at - std::mem::replace(&mut last, *at))
                .max();
            // Without any 202 the outage is the whole window.
            gaps.unwrap_or(window)
        })
        .collect();
    longest.sort_unstable();
    longest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(at: u64, kind: Kind, call: Call, id: &str) -> Event {
        let mut event = Event::new("test", kind, call, id);
        event.at = at;
        event.request_id =
            (call != Call::Enqueue || kind == Kind::Ok).then(|| "request".to_owned());
        event.try_number = (call == Call::Deliver).then_some(1);
        event.status = match (call, kind) {
            (Call::Enqueue, Kind::Ok) => Some(202),
            (Call::Enqueue, Kind::Fail) => Some(429),
            (Call::Deliver, Kind::Ok) => Some(200),
            _ => None,
        };
        event
    }

    #[track_caller]
    fn check(events: &[(Kind, Call, &str)], violations: &[&str]) -> Summary {
        let events: Vec<Event> = (0..)
            .zip(events)
            .map(|(at, (kind, call, id))| event(at, *kind, *call, id))
            .collect();
        let (summary, found) = check_history(&events, 1);
        assert_eq!(found, violations, "{events:?}");
        summary
    }

    #[test]
    fn detects_lost_and_phantom_requests() {
        use Call::{Deliver, Enqueue};
        use Kind::{Fail, Info, Invoke, Ok};
        let whole = [
            (Invoke, Enqueue, "a"),
            (Ok, Enqueue, "a"),
            (Invoke, Deliver, "a"),
            (Ok, Deliver, "a"),
        ];
        let summary = check(&whole, &[]);
        assert_eq!(
            (
                summary.accepted,
                summary.delivered,
                summary.deliveries,
                summary.repeats
            ),
            (1, 1, 1, 0)
        );
        let lost = r#"a (Some("request")) was acknowledged and is lost"#;
        check(&whole[..2], &[lost]);
        check(&whole[..3], &[lost]);
        check(&whole[2..], &["a was delivered and never sent"]);
        let sent = whole[0];
        check(
            &[whole[2], whole[3], sent],
            &["a was delivered before it was sent"],
        );
        check(
            &[sent, (Fail, Enqueue, "a"), whole[2]],
            &["a was refused (Some(429)) and delivered"],
        );
        assert_eq!(check(&[sent, (Info, Enqueue, "a")], &[]).unknown, 1);
        assert_eq!(
            check(&[sent, (Info, Enqueue, "a"), whole[2], whole[3]], &[]).unknown_delivered,
            1
        );
    }

    #[test]
    fn repeats_have_a_reason() {
        use Call::{Deliver, Disturb, Enqueue};
        use Kind::{Info, Invoke, Ok};
        let mut events = vec![(Invoke, Enqueue, "a"), (Ok, Enqueue, "a")];
        events.extend([
            (Invoke, Deliver, "a"),
            (Ok, Deliver, "a"),
            (Invoke, Deliver, "a"),
        ]);
        check(
            &events,
            &["1 repeated calls, and 0 faults explain 0 at most"],
        );
        events.push((Info, Disturb, "node-0"));
        assert_eq!(check(&events, &[]).repeats, 1);
    }

    #[test]
    fn an_outage_is_the_longest_time_without_an_acknowledgement() {
        let accepted = [10, 20, 120, 130, 500].map(|at| event(at, Kind::Ok, Call::Enqueue, "a"));
        assert_eq!(outages(&accepted, &[15], 200), [100]);
        assert_eq!(outages(&accepted, &[15, 125, 600], 400), [100, 370, 400]);
        assert_eq!(outages(&accepted, &[5, 15], 200), [5, 100]);
    }
}
