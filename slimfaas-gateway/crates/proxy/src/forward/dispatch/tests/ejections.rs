//! Tests of the choice among replicas of which some fail.

use std::ops::Range;

use futures::future::join_all;
use slimfaas_registry::health::EJECTING_FAILURES;

use super::*;

const PODS: [&str; 3] = ["a", "b", "c"];
const WORK: Duration = Duration::from_millis(500);
const CALLS_PER_SECOND: u32 = 20;

#[derive(Clone, Copy)]
enum Behaviour {
    Works,
    Fails,
    Refuses,
    Hangs,
}

/// A request to which each pod reacts as the closure says.
struct Scripted<F>(F);

impl<F: Fn(&str) -> Behaviour> Offer for Scripted<F> {
    type Response = StatusCode;

    fn set_header(&mut self, _: HeaderName, _: HeaderValue) {}

    async fn send(
        self,
        _: &Rc<Pool>,
        endpoint: &Arc<Endpoint>,
    ) -> Result<StatusCode, ForwardFailure<Self>> {
        match self.0(&endpoint.pod) {
            Behaviour::Works => {
                tokio::time::sleep(WORK).await;
                Ok(StatusCode::OK)
            }
            Behaviour::Fails => Ok(StatusCode::SERVICE_UNAVAILABLE),
            Behaviour::Refuses => Err(ForwardFailure::Unsent(self)),
            Behaviour::Hangs => std::future::pending().await,
        }
    }

    fn status(status: &StatusCode) -> StatusCode {
        *status
    }
}

/// The pod that has served each call successfully, in the order of the calls.
struct Served(Vec<Option<Arc<str>>>);

impl Served {
    fn failures(&self) -> usize {
        self.0.iter().filter(|pod| pod.is_none()).count()
    }

    /// Returns the percentage of the successes in these seconds that `pod` has served.
    fn share(&self, pod: &str, seconds: Range<usize>) -> usize {
        let rate = CALLS_PER_SECOND as usize;
        let calls = &self.0[seconds.start * rate..seconds.end * rate];
        let of_pod = calls.iter().filter(|served| served.as_deref() == Some(pod));
        100 * of_pod.count() / calls.iter().flatten().count()
    }
}

/// Calls `pods` for four minutes. `script` gets a pod and the number of the call.
async fn load(pods: &[&str], attempts: u32, script: impl Fn(&str, u32) -> Behaviour) -> Served {
    let registry = Registry::new("shop");
    let (_trigger, drain) = drain::channel();
    let connection = connect(gateway(&registry), drain).await;
    let mut spec = FunctionSpec::default();
    spec.sync_calls.http_timeout = 2 * WORK;
    let function = put_pods(&registry, spec, pods, 1);

    let call = async |number: u32| {
        tokio::time::sleep(Duration::from_secs(1) * number / CALLS_PER_SECOND).await;

        let mut placement = Placement::ANY;
        for _ in 0..attempts {
            let call = AuthorizedCall::public(&function, || unreachable!()).unwrap();
            let request = Scripted(|pod: &str| script(pod, number));
            let now = Tick::of(clock::now());
            let result = forward(&connection, call, request, &mut placement, now, &mut None).await;
            if let Ok(forwarded) = result
                && forwarded.response.is_success()
            {
                return Some(Arc::clone(&forwarded.slot.endpoint.pod));
            }
        }
        None
    };
    Served(join_all((0..240 * CALLS_PER_SECOND).map(&call)).await)
}

/// Returns a script in which the `broken` pods recover after three minutes.
fn outage(broken: &[&str], fault: Behaviour) -> impl Fn(&str, u32) -> Behaviour {
    move |pod, call| {
        if broken.contains(&pod) && call < 180 * CALLS_PER_SECOND {
            fault
        } else {
            Behaviour::Works
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_broken_replica_gets_only_probes_until_it_recovers() {
    for broken in [&PODS[..1], &PODS[..2]] {
        for fault in [Behaviour::Fails, Behaviour::Hangs] {
            let served = load(&PODS, 1, outage(broken, fault)).await;

            assert!(
                served.failures() <= 20 * broken.len(),
                "{}",
                served.failures()
            );
            assert!(served.share("a", 215..240) >= 30);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn one_retry_hides_a_broken_replica() {
    for fault in [Behaviour::Fails, Behaviour::Hangs] {
        assert_eq!(load(&PODS, 2, outage(&["a"], fault)).await.failures(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_call_finds_the_only_working_replica() {
    let pods = ["a", "b", "c", "d", "e", "f", "g", "h"];

    let served = load(&pods, 1, outage(&pods[1..], Behaviour::Refuses)).await;

    assert_eq!(served.failures(), 0);
}

#[tokio::test(start_paused = true)]
async fn all_replicas_serve_at_once_after_a_common_outage() {
    let served = load(&PODS, 1, outage(&PODS, Behaviour::Fails)).await;

    assert_eq!(served.failures(), 180 * CALLS_PER_SECOND as usize);
    for pod in PODS {
        assert!(served.share(pod, 182..185) >= 25, "{pod}");
    }
}

#[tokio::test(start_paused = true)]
async fn bad_requests_do_not_move_the_good_ones_to_one_replica() {
    for (bad, period) in [(1, 3), (1, 2), (2, 3), (5, 6), (9, 10), (14, 20), (30, 31)] {
        let script = |_: &str, call| {
            if call % period < bad {
                Behaviour::Fails
            } else {
                Behaviour::Works
            }
        };

        let served = load(&PODS, 1, script).await;

        for pod in PODS {
            let share = served.share(pod, 0..240);
            assert!(share <= 60, "{pod} has {share} % with {bad} of {period}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn occasional_errors_of_the_only_working_replica_end_no_ejection() {
    const PERIOD: u32 = 10;
    let script = |pod: &str, call| {
        if pod != "a" || call % PERIOD == PERIOD - 1 {
            Behaviour::Fails
        } else {
            Behaviour::Works
        }
    };

    for pods in [&PODS[..], &["a", "b", "c", "d", "e"]] {
        let failures = load(pods, 1, script).await.failures();

        let bad_requests = (240 * CALLS_PER_SECOND / PERIOD) as usize;
        assert!(failures <= bad_requests + 20 * pods.len(), "{failures}");
    }
}

/// The burst is one request short of ejecting all replicas.
#[tokio::test(start_paused = true)]
async fn a_burst_of_bad_requests_does_not_leave_only_one_replica() {
    let pods = ["a", "b", "c", "d", "e"];
    let burst = 5 * EJECTING_FAILURES - 1;
    let script = |_: &str, call| {
        if call < burst {
            Behaviour::Fails
        } else {
            Behaviour::Works
        }
    };

    let served = load(&pods, 1, script).await;

    for pod in pods {
        let share = served.share(pod, 1..2);
        assert!(share <= 50, "{pod} has {share} %");
    }
}
