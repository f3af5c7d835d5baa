//! Turns and the retry budget: whole queues against functions that fail, are overloaded or get bad
//! calls.

mod workloads;

use std::net::Ipv4Addr;

use super::*;
use crate::state::queue::call::CallOptions;

const SECOND_MS: u64 = 1000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// The default concurrency limit and retry delays.
const SLOTS: u32 = 10;
const DELAYS_MS: [u64; 3] = [2000, 4000, 8000];

/// Time in which all calls end: the hour of the retry budget, and then the remaining retries.
const DRAIN_MS: u64 = 75 * MINUTE_MS;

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
    /// The time that the function takes for a success, and for a failure.
    latency_ms: u64,
    failure_latency_ms: u64,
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
            latency_ms: 50,
            failure_latency_ms: 10,
            assigned: Vec::new(),
            responses: BTreeMap::new(),
            received: Vec::new(),
        };
        run.apply(up(1));
        let policy = Policy {
            timeout_ms: 2 * MINUTE_MS,
            retry_delays_ms: DELAYS_MS.to_vec(),
            retry_statuses: vec![429, 500, 502, 503, 504],
            postponement_ms: HOUR_MS,
            ..Policy::default()
        };
        run.apply(configure("f", SLOTS, policy));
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

    fn configure(&mut self, change: impl FnOnce(&mut FunctionQueue)) {
        let mut queue = self.queue();
        change(&mut queue);
        self.apply(configure("f", queue.slots, queue.policy));
    }

    fn request(&self, sender: u8, call: u64) -> Enqueue {
        Enqueue {
            id: RequestId(u128::from(call).to_be_bytes()),
            function: function("f"),
            request: Bytes::new(),
            position: LogPosition::default(),
            body_file: None,
            client: client(sender),
        }
    }

    fn send(&mut self, sender: u8, calls: impl IntoIterator<Item = u64>) {
        for call in calls {
            let command = Command::Enqueue(self.request(sender, call));
            assert_eq!(self.apply(command), Reply::Done);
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

        let end = respond(received);
        let latency_ms = match end {
            AttemptEnd::Status(200) => self.latency_ms,
            _ => self.failure_latency_ms,
        };
        let response = Command::Complete {
            id: assignment.id,
            attempt: assignment.attempt,
            end,
        };
        let key = (self.now_ms + latency_ms, self.received.len());
        self.responses.insert(key, response);
    }

    fn queue(&self) -> FunctionQueue {
        self.machine.of("f")
    }

    fn times_of(&self, call: u64) -> Vec<u64> {
        let requests = self.received.iter().filter(|request| request.call == call);
        requests.map(|request| request.time_ms).collect()
    }

    /// Returns the seconds from the start of the run to the last request of the chosen calls.
    fn last_request_secs(&self, is_chosen: impl Fn(u64) -> bool) -> u64 {
        let mut requests = self.received.iter().rev();
        let last = requests.find(|request| is_chosen(request.call));
        (last.unwrap().time_ms - DAY_MS) / SECOND_MS
    }

    #[track_caller]
    fn assert_ended(&self, succeeded: u64, dead: u64) {
        let queue = self.queue();
        assert_eq!(
            (queue.totals.succeeded, queue.dead, queue.pending()),
            (succeeded, dead, 0)
        );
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
fn an_outage_costs_each_call_two_attempts() {
    let refused = AttemptEnd::Failed("connection refused".to_owned());

    // Each case has the slots, and the failure with its latency.
    for (slots, failure, latency_ms) in [
        (SLOTS, AttemptEnd::Status(503), 5),
        (SLOTS, AttemptEnd::Status(429), 5),
        (SLOTS, refused, 5),
        (SLOTS, AttemptEnd::TimedOut, 2 * MINUTE_MS),
        (1, AttemptEnd::Status(500), 5 * SECOND_MS),
    ] {
        let mut run = Run::new();
        run.configure(|queue| queue.slots = slots);
        run.failure_latency_ms = latency_ms;
        run.send(1, 0..1000);

        run.serve(5 * MINUTE_MS, |_| failure.clone());
        assert!(run.received.len() < 2050, "{}", run.received.len());

        run.serve(5 * MINUTE_MS, always(200));
        run.assert_ended(1000, 0);
    }
}

#[test]
fn the_time_since_the_last_dead_letter_does_not_delay_the_probes_of_an_outage() {
    let mut run = Run::new();
    run.send(1, 0..10);
    run.serve(DAY_MS, always(500));

    run.send(1, 10..60);
    run.serve(MINUTE_MS, always(503));
    run.serve(MINUTE_MS, always(200));

    run.assert_ended(50, 10);
}

#[test]
fn calls_outlast_an_outage_in_which_a_tenth_of_the_attempts_succeed() {
    let mut run = Run::new();
    let mut attempts = 0;
    let mut respond = |_| {
        attempts += 1;
        AttemptEnd::Status(if attempts % 10 == 0 { 200 } else { 500 })
    };

    for call in 0..1000 {
        run.send(1, [call]);
        run.serve(30, &mut respond);
    }
    run.serve(4 * MINUTE_MS, &mut respond);

    run.serve(2 * MINUTE_MS, always(200));
    run.assert_ended(1000, 0);
}

#[test]
fn bad_calls_hardly_slow_the_good_ones_of_their_batch() {
    // A batch without failures takes five seconds.
    for status in [429, 500, 503] {
        for bad_percent in [5, 30, 70, 90] {
            let is_bad = |call| call * 37 % 100 < bad_percent;
            let mut run = Run::new();
            run.send(1, 0..1000);
            run.serve(HOUR_MS + MINUTE_MS, bad_if(status, is_bad));

            run.assert_ended(1000 - 10 * bad_percent, 10 * bad_percent);
            assert!(run.last_request_secs(|call| !is_bad(call)) <= 6);
        }
    }
}

#[test]
fn a_lone_failing_call_follows_its_policy_with_jitter() {
    for delays_ms in [DELAYS_MS.to_vec(), vec![SECOND_MS; 30]] {
        let mut run = Run::new();
        run.configure(|queue| queue.policy.retry_delays_ms.clone_from(&delays_ms));
        run.failure_latency_ms = 0;
        run.send(1, [7]);
        run.serve(MINUTE_MS, always(500));
        run.assert_ended(0, 1);

        let times = run.times_of(7);
        let waits: Vec<u64> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert_ne!(waits, delays_ms);
        assert_eq!(waits.len(), delays_ms.len());
        for (wait_ms, delay_ms) in waits.into_iter().zip(delays_ms) {
            assert!((delay_ms..=delay_ms * 6 / 5).contains(&wait_ms));
        }
    }
}

#[test]
fn bad_calls_let_their_function_sleep_and_end_after_an_hour() {
    let mut run = Run::new();
    run.send(1, 0..15);
    run.serve(30 * MINUTE_MS, always(500));

    let mut active_secs = 0;
    for _ in 0..29 * 60 {
        run.serve(SECOND_MS, always(500));
        active_secs += u64::from(run.queue().active() > 0);
    }
    assert!(active_secs < 60, "{active_secs}");
    assert_eq!(run.queue().pending(), 15);

    run.serve(2 * MINUTE_MS, always(500));
    run.assert_ended(0, 15);
    assert!(run.received.len() < 100, "{}", run.received.len());
}

#[test]
fn a_due_probe_wakes_a_function_that_has_no_slots() {
    let mut run = Run::new();
    run.send(1, 0..50);
    run.serve(20 * MINUTE_MS, always(500));
    run.configure(|queue| queue.slots = 0);
    run.serve(10 * MINUTE_MS, always(500));

    assert!(run.queue().ready > 0);
}

#[test]
fn a_release_refills_the_budget() {
    let mut run = Run::new();
    run.send(1, 0..100);
    run.send(2, 100..200);
    run.serve(30 * MINUTE_MS, always(500));

    run.apply(Command::Released(function("f")));
    run.serve(10 * SECOND_MS, always(200));
    run.assert_ended(200, 0);
}

#[test]
fn without_a_budget_each_call_follows_its_policy() {
    for status in [429, 500] {
        let mut run = Run::new();
        run.configure(|queue| queue.policy.postponement_ms = 0);
        run.send(1, 0..100);
        run.serve(20 * SECOND_MS, always(status));

        run.assert_ended(0, 100);
        assert_eq!(run.received.len(), 400);
    }
}

#[test]
fn a_call_without_retries_is_never_sent_twice() {
    for status in [429, 503] {
        let mut run = Run::new();
        run.configure(|queue| queue.policy.retry_delays_ms.clear());
        run.send(1, 0..100);
        run.serve(MINUTE_MS, always(status));

        assert_eq!(run.received.len(), 100);
        run.assert_ended(0, 100);
    }
}

#[test]
fn retries_and_probes_wait_for_retry_after() {
    let mut run = Run::new();
    run.send(1, 0..20);
    run.serve(10 * MINUTE_MS, |_| AttemptEnd::RetryAfter {
        status: 429,
        delay_ms: 30 * SECOND_MS,
    });

    for call in 0..20 {
        let times = run.times_of(call);
        let mut waits = times.windows(2).map(|pair| pair[1] - pair[0]);
        assert!(waits.all(|wait_ms| wait_ms >= 30 * SECOND_MS), "{times:?}");
    }
}

#[test]
fn the_backlog_of_an_outage_takes_all_slots_and_counts_as_demand() {
    let mut run = Run::new();
    run.latency_ms = 5 * SECOND_MS;
    run.send(1, 0..200);
    run.serve(20 * SECOND_MS, always(503));
    assert_eq!(run.queue().deliverable(), 0);

    run.serve(25 * SECOND_MS, always(200));
    let queue = run.queue();
    assert!(queue.postponed > 100);
    assert_eq!(
        (queue.running, queue.deliverable()),
        (10, queue.pending() - 10)
    );
}

#[test]
fn turning_the_budget_off_releases_the_postponed_retries() {
    let mut run = Run::new();
    run.send(1, 0..1500);
    run.serve(10 * MINUTE_MS, always(500));

    run.configure(|queue| queue.policy.postponement_ms = 0);
    run.serve(MINUTE_MS, always(500));
    run.assert_ended(0, 1500);
}

#[test]
fn a_new_client_gets_the_next_free_slot() {
    const NEW: u64 = 100_000;

    for backlogs in [1, 2, 20] {
        let mut run = Run::new();
        run.latency_ms = 3 * SECOND_MS;
        for sender in 0..backlogs {
            let first = u64::from(sender) * 1000;
            run.send(sender, first..first + 100);
        }
        run.serve(10 * SECOND_MS, always(200));

        let earlier = run.received.len();
        run.send(200, [NEW]);
        run.serve(3 * SECOND_MS, always(200));
        assert_eq!(run.received[earlier].call, NEW, "{backlogs} backlogs");
    }
}

#[test]
fn backlogs_advance_equally_and_each_in_order() {
    let mut run = Run::new();
    for sender in 0..20 {
        let first = u64::from(sender) * 1000;
        run.send(sender, first..first + 100);
    }
    run.serve(5 * SECOND_MS, always(200));

    for sender in 0..20 {
        let calls = run.received.iter().map(|request| request.call);
        let own: Vec<u64> = calls.filter(|call| call / 1000 == sender).collect();
        assert!(own.is_sorted());
        assert!((45..=60).contains(&own.len()), "{sender}: {}", own.len());
    }
}

#[test]
fn new_clients_cannot_starve_a_backlog() {
    let mut run = Run::new();
    run.configure(|queue| queue.slots = 1);
    run.latency_ms = SECOND_MS;
    run.send(0, 0..3);

    for sender in 1..=200 {
        run.send(sender, [1000 + u64::from(sender)]);
        run.serve(SECOND_MS, always(200));
    }
    assert_eq!(run.times_of(2).len(), 1);
}

#[test]
fn calls_with_one_ordering_key_outlast_an_outage_in_order() {
    for status in [429, 502, 503, 504] {
        let mut run = Run::new();
        for call in 0..3 {
            let options = Box::new(CallOptions {
                ordering: Some([1; 16]),
                ..CallOptions::default()
            });
            let enqueue = run.request(1, call);
            run.apply(Command::Submit { enqueue, options });
        }

        run.serve(5 * MINUTE_MS, always(status));
        run.serve(2 * MINUTE_MS, always(200));
        run.assert_ended(3, 0);
        assert!(run.received.is_sorted_by_key(|request| request.call));
    }
}

#[test]
fn a_rate_limit_spaces_all_attempts() {
    for (per_second, burst) in [(5, 1), (1000, 50)] {
        let mut run = Run::new();
        run.latency_ms = 5;
        run.configure(|queue| {
            queue.slots = 100;
            queue.policy.interval_us = 1_000_000 / per_second;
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

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Whatever the function has done, no call is forgotten once it works.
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

        run.serve(5 * MINUTE_MS, always(200));
        let dead = run.queue().dead;
        run.assert_ended(sent - dead, dead);
    }
}
