//! Whole queues against simulated functions that fail, are overloaded or get bad calls.

use std::net::Ipv4Addr;

use slimfaas_model::status::BackoffState;

use super::*;
use crate::state::queue::backoff::WAIT_MAX_MS;
use crate::state::queue::call::CallOptions;
use crate::state::queue::retry::EXCUSED_MAX;
use crate::state::queue::share::ClientHolding;

const SECOND_MS: u64 = 1000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

/// The default concurrency limit and retry delays.
const SLOTS: u32 = 10;
const DELAYS_MS: [u64; 3] = [2000, 4000, 8000];

/// A request that the function has received.
#[derive(Clone, Copy, Debug)]
struct Received {
    call: u64,
    time_ms: u64,
}

/// The queue of one function, which is driven as the log and a gateway would.
struct Run {
    machine: Machine,
    now_ms: u64,
    delays_ms: Vec<u64>,
    /// The time that the function takes for each request.
    latency_ms: u64,
    /// Assignments that the function has not seen yet.
    assigned: Vec<Assignment>,
    /// The responses that are under way, by their time and their number.
    responses: BTreeMap<(u64, usize), Command>,
    received: Vec<Received>,
}

impl Run {
    fn new() -> Self {
        let mut run = Self {
            machine: Machine::default(),
            now_ms: DAY_MS,
            delays_ms: DELAYS_MS.to_vec(),
            latency_ms: 5,
            assigned: Vec::new(),
            responses: BTreeMap::new(),
            received: Vec::new(),
        };
        run.apply(up(1));
        run.apply(budget("f", SLOTS));
        run
    }

    fn apply(&mut self, command: Command) -> Reply {
        let (reply, effects) = self.machine.apply(self.now_ms, command);
        for effect in effects {
            if let StateEffect::Assigned(assignment) = effect {
                self.assigned.push(assignment);
            }
        }
        reply
    }

    fn try_send(&mut self, sender: u8, call: u64, bytes: usize) -> Reply {
        self.apply(Command::Enqueue(self.request(sender, call, bytes)))
    }

    fn request(&self, sender: u8, call: u64, bytes: usize) -> Enqueue {
        let policy = Policy {
            timeout_ms: 2 * MINUTE_MS,
            retry_delays_ms: self.delays_ms.clone(),
            retry_statuses: vec![429, 500, 502, 503, 504],
        };
        Enqueue {
            id: RequestId(u128::from(call).to_be_bytes()),
            function: function("f"),
            policy,
            request: vec![0; bytes].into(),
            position: LogPosition::default(),
            body_file: None,
            client: client(sender),
        }
    }

    fn send(&mut self, sender: u8, calls: impl IntoIterator<Item = u64>) {
        for call in calls {
            assert_eq!(self.try_send(sender, call, 0), Reply::Done);
        }
    }

    /// Lets `respond` serve the queue for `duration_ms`, or until nothing is left to do.
    fn serve(&mut self, duration_ms: u64, mut respond: impl FnMut(Received) -> AttemptEnd) {
        let end_ms = self.now_ms + duration_ms;
        loop {
            for assignment in std::mem::take(&mut self.assigned) {
                self.receive(&assignment, &mut respond);
            }

            let response_ms = self.responses.keys().next().map(|(time_ms, _)| *time_ms);
            let timer_ms = next_due_ms(&self.machine.tables).unwrap();
            let next_ms = response_ms.into_iter().chain(timer_ms).min();
            let Some(next_ms) = next_ms.filter(|time_ms| *time_ms <= end_ms) else {
                self.now_ms = end_ms;
                return;
            };

            self.now_ms = self.now_ms.max(next_ms);
            if response_ms == Some(next_ms) {
                let (_, response) = self.responses.pop_first().unwrap();
                self.apply(response);
            } else {
                self.apply(Command::Due);
            }
        }
    }

    fn receive(
        &mut self,
        assignment: &Assignment,
        respond: &mut impl FnMut(Received) -> AttemptEnd,
    ) {
        let received = Received {
            call: u128::from_be_bytes(assignment.id.0).try_into().unwrap(),
            time_ms: self.now_ms,
        };
        self.received.push(received);

        let response = Command::Complete {
            id: assignment.id,
            attempt: assignment.attempt,
            end: respond(received),
        };
        let key = (self.now_ms + self.latency_ms, self.received.len());
        self.responses.insert(key, response);
    }

    fn queue(&self) -> FunctionQueue {
        self.machine.of("f")
    }

    fn times_of(&self, call: u64) -> Vec<u64> {
        let requests = self.received.iter().filter(|request| request.call == call);
        requests.map(|request| request.time_ms).collect()
    }

    fn last_request_ms(&self) -> u64 {
        self.received.last().unwrap().time_ms
    }

    #[track_caller]
    fn assert_ended(&self, succeeded: u64, dead: u64) {
        let queue = self.queue();
        assert_eq!(
            (queue.totals.succeeded, queue.dead, queue.pending()),
            (succeeded, dead, 0)
        );
        assert_eq!(queue.backoff.state(), None);
    }
}

fn client(number: u8) -> ClientId {
    ClientId::of(Ipv4Addr::new(10, 0, 0, number).into())
}

fn always(status: u16) -> impl FnMut(Received) -> AttemptEnd {
    move |_| AttemptEnd::Status(status)
}

fn bad_if(status: u16, is_bad: impl Fn(u64) -> bool) -> impl FnMut(Received) -> AttemptEnd {
    move |request| AttemptEnd::Status(if is_bad(request.call) { status } else { 200 })
}

#[test]
fn all_calls_outlast_an_outage_that_few_requests_probe() {
    let unavailable = AttemptEnd::Status(503);
    let refused = AttemptEnd::Failed("connection refused".to_owned());

    // Each case has the calls, their clients, the slots, and the failure with its latency.
    for (calls, clients, slots, failure, latency_ms) in [
        (10_000, 1, SLOTS, unavailable.clone(), 5),
        (10_000, 200, SLOTS, AttemptEnd::Status(500), 5),
        (100, 3, SLOTS, refused, 5),
        (100, 1, SLOTS, AttemptEnd::TimedOut, 2 * MINUTE_MS),
        (100, 1, 1, AttemptEnd::Status(500), 5 * SECOND_MS),
        (3, 1, SLOTS, unavailable, 5),
    ] {
        let mut run = Run::new();
        run.apply(budget("f", slots));
        run.latency_ms = latency_ms;
        for call in 0..calls {
            run.send((call % clients).try_into().unwrap(), [call]);
        }

        run.serve(5 * MINUTE_MS, |_| failure.clone());
        assert_eq!(run.queue().backoff.state(), Some(BackoffState::Suspended));
        assert!(run.received.len() < 100, "{}", run.received.len());

        run.latency_ms = 5;
        run.serve(3 * MINUTE_MS, always(200));
        run.assert_ended(calls, 0);
    }
}

#[test]
fn an_outage_is_noticed_while_calls_trickle_in() {
    let mut run = Run::new();
    for call in 0..60 {
        run.send(1, [call]);
        run.serve(5 * SECOND_MS, always(503));
    }

    run.serve(MINUTE_MS, always(200));
    run.assert_ended(60, 0);
}

#[test]
fn the_rate_recovers_gradually() {
    let mut run = Run::new();
    run.send(1, 0..10_000);
    run.serve(MINUTE_MS, always(503));
    run.received.clear();
    run.serve(MINUTE_MS, always(200));

    let recovered_ms = run.received[0].time_ms;
    let in_second = |second| {
        let requests = run.received.iter();
        requests
            .filter(|request| (request.time_ms - recovered_ms) / SECOND_MS == second)
            .count()
    };
    assert!(in_second(0) < 10, "{}", in_second(0));
    assert!(in_second(15) > 3 * in_second(0), "{}", in_second(15));
    run.assert_ended(10_000, 0);
}

#[test]
fn a_probe_waits_for_retry_after() {
    let mut run = Run::new();
    run.send(1, 0..100);
    run.serve(5 * MINUTE_MS, |_| AttemptEnd::RetryAfter {
        status: 503,
        delay_ms: 30 * SECOND_MS,
    });

    assert!(run.received.len() < 25, "{}", run.received.len());
}

#[test]
fn bad_calls_among_good_ones_become_dead_letters_on_their_schedule() {
    let scattered: fn(u64) -> bool = |call| call % 100 == 99;
    let first: fn(u64) -> bool = |call| call < 10;
    let in_the_middle: fn(u64) -> bool = |call| (500..510).contains(&call);
    let last: fn(u64) -> bool = |call| call >= 990;

    for (is_bad, status) in [
        (scattered, 500),
        (scattered, 503),
        (first, 500),
        (first, 503),
        (in_the_middle, 500),
        (in_the_middle, 503),
        (last, 500),
    ] {
        let mut run = Run::new();
        run.send(1, 0..1000);
        run.serve(20 * SECOND_MS, bad_if(status, is_bad));

        run.assert_ended(990, 10);
    }
}

#[test]
fn a_single_bad_call_has_the_attempts_of_its_policy_with_jitter() {
    for status in [429, 500, 503] {
        let mut run = Run::new();
        run.latency_ms = 0;
        run.send(1, [7]);
        run.serve(MINUTE_MS, always(status));
        run.assert_ended(0, 1);

        let times = run.times_of(7);
        let waits: Vec<u64> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert_ne!(waits, DELAYS_MS);
        assert_eq!(waits.len(), DELAYS_MS.len());
        for (wait_ms, delay_ms) in waits.into_iter().zip(DELAYS_MS) {
            assert!((delay_ms..=delay_ms * 6 / 5).contains(&wait_ms));
        }
    }
}

#[test]
fn a_queue_of_only_bad_calls_ends() {
    for status in [429, 503] {
        let mut run = Run::new();
        run.send(1, 0..20);
        run.serve(DAY_MS, always(status));

        run.assert_ended(0, 20);
        let attempts_max = DELAYS_MS.len() + 1 + EXCUSED_MAX as usize;
        assert!(run.received.len() <= 20 * attempts_max + 10);
    }
}

#[test]
fn a_call_without_retries_is_never_sent_twice() {
    let mut run = Run::new();
    run.delays_ms.clear();
    run.send(1, 0..100);
    run.serve(MINUTE_MS, always(503));
    let lost = run.queue().dead;
    run.serve(MINUTE_MS, always(200));

    assert!(lost < 30, "{lost}");
    assert_eq!(run.received.len(), 100);
    run.assert_ended(100 - lost, lost);
}

#[test]
fn bad_calls_of_one_client_do_not_hold_back_another() {
    const GOOD: u64 = 100_000;

    cov_mark::check!(search_continues_in_a_later_entry);
    for status in [429, 500, 503] {
        let mut run = Run::new();
        run.send(1, 0..5000);
        run.serve(MINUTE_MS, always(status));

        for call in GOOD..GOOD + 50 {
            let sent_ms = run.now_ms;
            run.send(2, [call]);
            run.serve(SECOND_MS, bad_if(status, |call| call < GOOD));

            let times = run.times_of(call);
            assert!(
                matches!(times[..], [time_ms] if time_ms < sent_ms + 100),
                "{status}: call {call} was sent at {sent_ms}, and delivered at {times:?}"
            );
        }
    }
}

#[test]
fn a_client_with_bad_calls_cannot_prolong_the_suspension_of_another() {
    const GOOD: u64 = 100_000;

    let mut run = Run::new();
    run.send(1, 0..2000);
    run.send(2, GOOD..GOOD + 10);
    run.serve(MINUTE_MS, always(503));
    run.serve(MINUTE_MS, bad_if(503, |call| call < GOOD));

    assert_eq!(run.queue().totals.succeeded, 10);
}

#[test]
fn probes_that_hang_leave_slots_for_other_clients() {
    let mut run = Run::new();
    run.latency_ms = 2 * MINUTE_MS;
    run.send(1, 0..100);
    run.serve(10 * MINUTE_MS, |_| AttemptEnd::TimedOut);

    run.send(2, 100..105);
    assert_eq!(run.assigned.len(), 5);
}

#[test]
fn stray_successes_do_not_end_the_backoff() {
    for (pinging_client, quiet_ms) in [(1, 0), (2, 0), (2, 5 * MINUTE_MS)] {
        let mut run = Run::new();
        run.send(1, 0..60);
        run.serve(quiet_ms, always(503));
        for ping in 60..70 {
            run.serve(10 * SECOND_MS, bad_if(503, |call| call < 60));
            run.send(pinging_client, [ping]);
        }

        run.serve(2 * MINUTE_MS, always(200));
        run.assert_ended(70, 0);
    }
}

#[test]
fn calls_that_hang_yield_each_free_slot_to_other_clients() {
    let mut run = Run::new();
    run.latency_ms = 15 * SECOND_MS;
    run.send(1, 0..200);
    run.serve(20 * SECOND_MS, always(500));

    for call in 200..220 {
        run.send(2, [call]);
        run.serve(16 * SECOND_MS, bad_if(500, |call| call < 200));
        assert_eq!(run.times_of(call).len(), 1, "call {call}");
    }
}

#[test]
fn more_failing_clients_than_lanes_do_not_starve_another() {
    let mut run = Run::new();
    let respond = |request: Received| match request.call {
        100.. => AttemptEnd::Status(200),
        _ => AttemptEnd::RetryAfter {
            status: 429,
            delay_ms: MINUTE_MS,
        },
    };
    for sender in 1..=4 {
        let first = u64::from(sender) * 10;
        run.send(sender, first..first + 10);
    }
    run.serve(5 * MINUTE_MS, respond);

    run.send(9, 100..106);
    run.serve(3 * MINUTE_MS, respond);
    assert_eq!(run.queue().totals.succeeded, 6);
}

#[test]
fn a_low_rate_limit_does_not_hide_an_outage() {
    let mut run = Run::new();
    run.apply(Command::Capacity {
        function: function("f"),
        slots: SLOTS,
        interval_us: 5_000_000,
    });
    run.send(1, 0..6);
    run.serve(5 * MINUTE_MS, always(503));
    run.serve(MINUTE_MS, always(200));

    run.assert_ended(6, 0);
}

#[test]
fn calls_with_one_ordering_key_outlast_an_outage_in_order() {
    for status in [429, 503] {
        let mut run = Run::new();
        for call in 0..3 {
            let options = Box::new(CallOptions {
                ordering: Some([1; 16]),
                ..CallOptions::default()
            });
            let enqueue = run.request(1, call, 0);
            run.apply(Command::Submit { enqueue, options });
        }

        run.serve(5 * MINUTE_MS, always(status));
        run.serve(MINUTE_MS, always(200));
        run.assert_ended(3, 0);
        assert!(run.received.is_sorted_by_key(|request| request.call));
    }
}

#[test]
fn a_few_calls_that_always_get_429_hardly_slow_the_others() {
    let mut run = Run::new();
    run.send(1, 0..5000);
    run.serve(2 * MINUTE_MS, bad_if(429, |call| call < 2));

    assert_eq!(run.queue().totals.succeeded, 4998);
}

#[test]
fn a_client_cannot_end_a_suspension_with_calls_that_are_rejected() {
    const REJECTED: u64 = 100_000;

    let mut run = Run::new();
    run.send(1, 0..100);
    for call in REJECTED..REJECTED + 300 {
        run.send(2, [call]);
        run.serve(SECOND_MS, |request| {
            AttemptEnd::Status(if request.call < REJECTED { 503 } else { 404 })
        });
    }

    run.serve(MINUTE_MS, always(200));
    run.assert_ended(100, 300);
}

#[test]
fn good_calls_behind_many_bad_ones_of_the_same_client_are_delivered() {
    let mut run = Run::new();
    run.send(1, 0..1000);
    run.serve(2 * MINUTE_MS, bad_if(500, |call| call < 200));

    assert_eq!(run.queue().totals.succeeded, 800);
}

/// The ways in which an API counts its requests.
#[derive(Clone, Copy, Debug)]
enum Limiter {
    FixedWindow,
    SlidingWindow,
    EvenSpacing,
}

impl Limiter {
    /// Returns whether a request at `now_ms` is admitted after those at `admitted_ms`.
    fn admits(self, per_second: u64, admitted_ms: &[u64], now_ms: u64) -> bool {
        let (since_ms, count_max) = match self {
            Self::FixedWindow => (now_ms - now_ms % SECOND_MS, per_second),
            Self::SlidingWindow => (now_ms + 1 - SECOND_MS, per_second),
            Self::EvenSpacing => (now_ms + 1 - SECOND_MS / per_second, 1),
        };
        let recent = admitted_ms.len() - admitted_ms.partition_point(|time| *time < since_ms);
        (recent as u64) < count_max
    }
}

#[test]
fn a_queue_finds_the_rate_that_its_function_admits() {
    use Limiter::{EvenSpacing, FixedWindow, SlidingWindow};

    for limiter in [FixedWindow, SlidingWindow, EvenSpacing] {
        // Each case has a minute's worth of calls, and the time within which they must succeed.
        for (per_second, latency_ms, delay_ms, within_secs) in [
            (5, 2, SECOND_MS, 78),
            (5, 2, 0, 78),
            (5, 300, SECOND_MS, 78),
            (50, 20, SECOND_MS, 90),
        ] {
            let calls = 60 * per_second;
            let mut run = Run::new();
            run.latency_ms = latency_ms;
            let began_ms = run.now_ms;
            run.send(1, 0..calls);

            let mut admitted_ms = Vec::new();
            run.serve(10 * MINUTE_MS, |request| {
                if !limiter.admits(per_second, &admitted_ms, request.time_ms) {
                    let status = 429;
                    return AttemptEnd::RetryAfter { status, delay_ms };
                }
                admitted_ms.push(request.time_ms);
                AttemptEnd::Status(200)
            });

            run.assert_ended(calls, 0);
            let took_ms = run.last_request_ms() - began_ms;
            let requests = run.received.len() as u64;
            assert!(
                took_ms <= within_secs * SECOND_MS && requests < calls * 5 / 2,
                "{limiter:?}, {per_second}/s, {latency_ms} ms: {requests} in {took_ms} ms"
            );
        }
    }
}

#[test]
fn calls_wait_while_a_quota_is_used_up() {
    let mut run = Run::new();
    run.send(1, 0..300);
    run.serve(5 * MINUTE_MS, always(429));
    assert!(run.received.len() < 60, "{}", run.received.len());

    run.serve(WAIT_MAX_MS + 30 * SECOND_MS, always(200));
    run.assert_ended(300, 0);
}

#[test]
fn a_rate_limit_spaces_all_attempts() {
    for (per_second, burst) in [(5, 1), (1000, 50)] {
        let mut run = Run::new();
        run.apply(Command::Capacity {
            function: function("f"),
            slots: 100,
            interval_us: 1_000_000 / per_second,
        });
        let calls = 10 * per_second;
        run.send(1, 0..calls);
        assert_eq!(run.queue().deliverable(), 0);
        run.serve(30 * SECOND_MS, bad_if(500, |call| call == 0));

        run.assert_ended(calls - 1, 1);
        let in_a_second = usize::try_from(per_second + burst).unwrap();
        for window in run.received.windows(in_a_second) {
            assert!(window[in_a_second - 1].time_ms - window[0].time_ms >= SECOND_MS);
        }
        let took_ms = run.times_of(calls - 1)[0] - DAY_MS;
        assert!(took_ms < 11 * SECOND_MS, "{took_ms}");
    }
}

#[test]
fn one_client_cannot_fill_a_queue() {
    type Change = fn(&mut QueueQuota);
    let cases: [(Change, usize); 3] = [
        (|quota| quota.function_requests = 90, 0),
        (|quota| quota.function_bytes = 100_000, 1000),
        (|quota| quota.total_bytes = 200_000, 1000),
    ];

    for (change, bytes) in cases {
        let mut run = Run::new();
        run.machine.set_limits(change);

        let replies: Vec<Reply> = (0..100).map(|call| run.try_send(1, call, bytes)).collect();
        assert_eq!(replies[65], Reply::Done);
        assert_eq!(replies[99], Reply::Refused(Limit::ClientShare));
        assert_eq!(run.try_send(2, 100, bytes), Reply::Done);

        run.serve(MINUTE_MS, always(200));
        assert_eq!(run.machine.tables.count(StateTable::Holdings), 0);
        let holding = run.queue().holders.holding(client(1));
        assert_eq!(holding, ClientHolding::default());
    }
}

#[test]
fn rejects_the_client_instead_of_evicting_calls_that_the_function_has_failed() {
    type Change = fn(&mut QueueQuota);
    let cases: [Change; 2] = [
        |quota| quota.dead_letters = 16,
        |quota| quota.function_bytes = 16 * 300,
    ];

    for change in cases {
        let mut run = Run::new();
        run.machine.set_limits(change);

        // Every other call succeeds, so the queue is never suspended.
        let mut call = 0;
        let rejection = loop {
            match run.try_send(1, call, 0) {
                Reply::Done => run.serve(MINUTE_MS, bad_if(500, |call| call % 2 == 0)),
                rejection => break rejection,
            }
            call += 1;
        };
        assert_eq!(rejection, Reply::Refused(Limit::DeadLetters));
        assert_eq!(run.queue().dead, 16);
        assert_eq!(run.queue().totals.dead_dropped, 0);
        assert_eq!(run.try_send(2, 1001, 0), Reply::Done);

        run.apply(Command::ReplayAll {
            function: function("f"),
            max: 100,
        });
        run.serve(MINUTE_MS, always(200));
        run.assert_ended(call + 1, 0);
        assert_eq!(run.try_send(1, call, 0), Reply::Done);
    }
}

#[test]
fn rejected_calls_evict_only_each_other() {
    let mut run = Run::new();
    run.machine.set_limits(|quota| quota.dead_letters = 3);
    run.send(1, [0]);
    run.serve(MINUTE_MS, always(500));
    run.send(2, 1..=10);
    run.serve(MINUTE_MS, always(401));

    let queue = run.queue();
    assert_eq!((queue.dead, queue.totals.dead_dropped), (4, 7));
    assert!(
        queued_request(&run.machine.tables, id(0))
            .unwrap()
            .is_some()
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Whatever the function has done, no lane is forgotten once it works.
    #[test]
    fn every_call_ends_after_any_failures(
        rounds in prop::collection::vec((0..6_u8, 0..30_u64, 1..20_000_u64), 1..12),
        statuses in prop::collection::vec(
            prop::sample::select(vec![200_u16, 404, 429, 429, 500, 503, 503]),
            1..8,
        ),
    ) {
        let mut run = Run::new();
        let mut sent = 0;
        let mut statuses = statuses.into_iter().cycle();
        for (sender, calls, duration_ms) in rounds {
            run.send(sender, sent..sent + calls);
            sent += calls;
            run.serve(duration_ms, |_| AttemptEnd::Status(statuses.next().unwrap()));

            let loaded = Queue::load(&run.machine.tables).unwrap();
            prop_assert_eq!(&loaded, &run.machine.queue);
        }

        run.serve(20 * MINUTE_MS, always(200));
        let dead = run.queue().dead;
        run.assert_ended(sent - dead, dead);
    }
}
