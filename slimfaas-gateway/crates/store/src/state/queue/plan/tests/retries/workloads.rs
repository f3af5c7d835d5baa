//! Workloads with the figures that an idealized model of the retry budget predicts. The model has
//! neither jitter nor turns, so the state machine may deviate a little, with any number of clients.

use std::ops::Range;

use super::*;

#[derive(Clone, Copy)]
struct Arrival {
    at_ms: u64,
    is_good: bool,
}

struct Workload {
    arrivals: Vec<Arrival>,
    success_ms: u64,
    failure_ms: u64,
}

#[derive(Debug, Default)]
struct Figures {
    good_calls_dead: u64,
    /// The longest times from an arrival to its success, and to its dead letter.
    success_secs: u64,
    dead_letter_secs: u64,
    attempts: u64,
}

/// Returns a status, given the milliseconds since the start and whether the call is good.
trait Responder: FnMut(u64, bool) -> u16 + Clone {}

impl<T: FnMut(u64, bool) -> u16 + Clone> Responder for T {}

impl Workload {
    fn of(arrivals: Vec<Arrival>) -> Self {
        Self {
            arrivals,
            success_ms: 50,
            failure_ms: 10,
        }
    }

    fn measure(&self, clients: u8, mut responder: impl Responder) -> Figures {
        let mut run = Run::new();
        run.latency_ms = self.success_ms;
        run.failure_latency_ms = self.failure_ms;

        let mut last_attempts = BTreeMap::new();
        let mut respond = |request: Received| {
            let arrival = self.arrivals[usize::try_from(request.call).unwrap()];
            let now_ms = request.time_ms - DAY_MS;
            let status = responder(now_ms, arrival.is_good);
            last_attempts.insert(
                request.call,
                (arrival.is_good, status, now_ms - arrival.at_ms),
            );
            AttemptEnd::Status(status)
        };
        for ((arrival, call), sender) in self.arrivals.iter().zip(0..).zip((0..clients).cycle()) {
            run.serve(DAY_MS + arrival.at_ms - run.now_ms, &mut respond);
            run.send(sender, [call]);
        }
        run.serve(DRAIN_MS, respond);
        assert_eq!(run.queue().pending(), 0);

        let mut figures = Figures {
            attempts: run.received.len() as u64,
            ..Figures::default()
        };
        for (is_good, status, waited_ms) in last_attempts.into_values() {
            let (longest_secs, latency_ms) = if status == 200 {
                (&mut figures.success_secs, self.success_ms)
            } else {
                figures.good_calls_dead += u64::from(is_good);
                (&mut figures.dead_letter_secs, self.failure_ms)
            };
            *longest_secs = (*longest_secs).max((waited_ms + latency_ms) / SECOND_MS);
        }
        figures
    }

    /// Allows a tenth more or fewer attempts, and a quarter more time, which is one probe's interval.
    #[track_caller]
    fn check(&self, responder: impl Responder, model: Figures) {
        for clients in [1, 100] {
            let found = self.measure(clients, responder.clone());
            let is_close = found.good_calls_dead <= model.good_calls_dead
                && found.attempts.abs_diff(model.attempts) <= model.attempts / 10
                && found.success_secs <= model.success_secs * 5 / 4
                && found.dead_letter_secs <= model.dead_letter_secs * 5 / 4;
            assert!(
                is_close,
                "{clients} clients: {found:?} instead of {model:?}"
            );
        }
    }
}

fn batch(calls: u64, bad_percent: u64) -> Vec<Arrival> {
    let arrival = |call| Arrival {
        at_ms: 0,
        is_good: (call * 37 + call / 100 * 11) % 100 >= bad_percent,
    };
    (0..calls).map(arrival).collect()
}

fn stream(period_ms: Range<u64>, interval_ms: usize) -> Vec<Arrival> {
    let times = period_ms.step_by(interval_ms);
    times
        .map(|at_ms| Arrival {
            at_ms,
            is_good: true,
        })
        .collect()
}

/// Returns a seeded generator (xorshift) that yields `true` with a probability of `percent`.
fn chance(percent: u64) -> impl FnMut() -> bool + Clone {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    move || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 33) % 100 < percent
    }
}

fn bad_get(status: u16, by_chance_percent: u64) -> impl Responder {
    let mut fails = chance(by_chance_percent);
    move |_, is_good: bool| if is_good && !fails() { 200 } else { status }
}

fn outage(secs: Range<u64>, success_percent: u64) -> impl Responder {
    let mut succeeds = chance(success_percent);
    move |now_ms: u64, _| {
        let is_down = secs.contains(&(now_ms / SECOND_MS));
        if is_down && !succeeds() { 500 } else { 200 }
    }
}

fn ten_per_second() -> impl Responder {
    let mut by_second = BTreeMap::new();
    move |now_ms: u64, _| {
        let requests = by_second.entry(now_ms / SECOND_MS).or_insert(0);
        *requests += 1;
        if *requests <= 10 { 200 } else { 429 }
    }
}

fn one_at_a_time() -> impl Responder {
    let mut busy_until_ms = 0;
    move |now_ms: u64, _| {
        if now_ms < busy_until_ms {
            return 503;
        }
        busy_until_ms = now_ms + 3000;
        200
    }
}

#[test]
fn good_calls() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 5,
        dead_letter_secs: 0,
        attempts: 1000,
    };
    let arrivals = batch(1000, 0);
    Workload::of(arrivals).check(bad_get(500, 0), model);
}

#[test]
fn a_twentieth_always_gets_429() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 5,
        dead_letter_secs: 3629,
        attempts: 1311,
    };
    let arrivals = batch(1000, 5);
    Workload::of(arrivals).check(bad_get(429, 0), model);
}

#[test]
fn most_calls_always_get_500() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 2,
        dead_letter_secs: 3610,
        attempts: 3053,
    };
    let arrivals = batch(1000, 70);
    Workload::of(arrivals).check(bad_get(500, 0), model);
}

#[test]
fn bad_calls_and_failures_by_chance() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 3602,
        dead_letter_secs: 3619,
        attempts: 1934,
    };
    let arrivals = batch(1000, 30);
    Workload::of(arrivals).check(bad_get(500, 5), model);
}

#[test]
fn a_stream_of_mostly_bad_calls() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 0,
        dead_letter_secs: 3608,
        attempts: 1305,
    };
    let arrivals = (0..300)
        .map(|call| Arrival {
            at_ms: call / 10 * 4000,
            is_good: call % 10 == 0,
        })
        .collect();
    Workload::of(arrivals).check(bad_get(500, 0), model);
}

#[test]
fn good_calls_behind_calls_that_hang() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 112,
        dead_letter_secs: 614,
        attempts: 102,
    };
    let arrivals = [batch(12, 100), stream(130_000..400_000, 5000)].concat();
    let workload = Workload {
        failure_ms: 120_000,
        ..Workload::of(arrivals)
    };
    workload.check(bad_get(504, 0), model);
}

#[test]
fn a_function_that_accepts_ten_calls_a_second() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 124,
        dead_letter_secs: 0,
        attempts: 3926,
    };
    let arrivals = batch(1000, 0);
    Workload::of(arrivals).check(ten_per_second(), model);
}

#[test]
fn a_server_that_answers_503_while_it_is_busy() {
    let model = Figures {
        good_calls_dead: 1,
        success_secs: 93,
        dead_letter_secs: 79,
        attempts: 166,
    };
    let arrivals = batch(30, 0);
    let workload = Workload {
        success_ms: 3000,
        ..Workload::of(arrivals)
    };
    workload.check(one_at_a_time(), model);
}

#[test]
fn single_calls_in_an_outage() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 66,
        dead_letter_secs: 0,
        attempts: 320,
    };
    let arrivals = stream(0..10_000, 100);
    Workload::of(arrivals).check(outage(0..60, 0), model);
}

#[test]
fn slow_calls_after_an_outage() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 133,
        dead_letter_secs: 0,
        attempts: 616,
    };
    let arrivals = batch(200, 0);
    let workload = Workload {
        success_ms: 5000,
        ..Workload::of(arrivals)
    };
    workload.check(outage(0..20, 0), model);
}

#[test]
fn an_outage_interrupts_a_batch() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 382,
        dead_letter_secs: 0,
        attempts: 8228,
    };
    let arrivals = batch(3000, 0);
    Workload::of(arrivals).check(outage(2..302, 0), model);
}

#[test]
fn an_outage_in_which_a_tenth_succeeds() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 347,
        dead_letter_secs: 0,
        attempts: 7504,
    };
    let arrivals = batch(3000, 0);
    Workload::of(arrivals).check(outage(2..302, 10), model);
}

#[test]
fn an_outage_in_which_a_third_succeeds() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 310,
        dead_letter_secs: 0,
        attempts: 6489,
    };
    let arrivals = batch(3000, 0);
    Workload::of(arrivals).check(outage(2..302, 33), model);
}

#[test]
fn an_outage_interrupts_a_stream() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 185,
        dead_letter_secs: 0,
        attempts: 3314,
    };
    let arrivals = stream(0..300_000, 200);
    Workload::of(arrivals).check(outage(30..210, 0), model);
}

/// The interval of the probes starts anew after each dead letter, since no call is failing then.
#[test]
fn an_outage_of_a_quiet_function() {
    let model = Figures {
        good_calls_dead: 5,
        success_secs: 84,
        dead_letter_secs: 14,
        attempts: 40,
    };
    let arrivals = stream(0..180_000, 20_000);
    Workload::of(arrivals).check(outage(0..180, 0), model);
}

#[test]
fn one_bad_call() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 0,
        dead_letter_secs: 14,
        attempts: 4,
    };
    let arrivals = batch(1, 100);
    Workload::of(arrivals).check(bad_get(500, 0), model);
}

#[test]
fn fifteen_bad_calls() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 0,
        dead_letter_secs: 3608,
        attempts: 89,
    };
    let arrivals = batch(15, 100);
    Workload::of(arrivals).check(bad_get(500, 0), model);
}

#[test]
fn fifteen_bad_calls_in_a_stream_of_good_ones() {
    let model = Figures {
        good_calls_dead: 0,
        success_secs: 0,
        dead_letter_secs: 40,
        attempts: 675,
    };
    let arrivals = [batch(15, 100), stream(0..600_000, 1000)].concat();
    Workload::of(arrivals).check(bad_get(500, 0), model);
}

/// Bad calls always fail, and good ones until this second.
fn good_from(second: u64) -> impl Responder {
    move |now_ms: u64, is_good: bool| {
        let works = is_good && now_ms >= second * SECOND_MS;
        if works { 200 } else { 500 }
    }
}

#[test]
fn good_calls_meet_an_outage_after_bad_calls() {
    for (good_calls, outage_secs, success_secs, attempts) in [(5, 6, 16, 183), (1, 20, 36, 169)] {
        let model = Figures {
            good_calls_dead: 0,
            success_secs,
            dead_letter_secs: 3608,
            attempts,
        };
        let arrivals = [batch(30, 100), stream(20_000..20_000 + good_calls, 1)].concat();
        Workload::of(arrivals).check(good_from(20 + outage_secs), model);
    }
}

#[test]
fn bad_calls_keep_arriving_behind_the_backlog_of_an_outage() {
    let mut bad_calls = stream(20_000..3_000_000, 20_000);
    for call in &mut bad_calls {
        call.is_good = false;
    }
    let workload = Workload::of([batch(100, 0), bad_calls].concat());

    let figures = workload.measure(1, good_from(60));

    // One of two probes, which are up to a quarter of the outage apart, takes a good call.
    assert!(figures.success_secs <= 120, "{figures:?}");
}
