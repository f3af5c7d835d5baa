//! Tests of declarations, reviews and their schedule.

use slimfaas_kube_objects::installation::DeclaredNamespaces;
use slimfaas_platform::clock;

use super::ReviewResult::{Allowed, Denied, Failed};
use super::*;

const LABEL: &str = "preview=true";
const HOUR: Duration = Duration::from_secs(3600);

/// The treatment of the pods in a namespace.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Access {
    Open,
    Guarded,
    /// Guarded, with an installation that has authority.
    Served,
}

/// A cache with its inputs and a clock.
struct Cluster {
    cache: AuthorityCache,
    needed: NeededNamespaces,
    /// The state that an earlier agent has left.
    inherited: Access,
    now: Instant,
    version: u32,
}

impl Cluster {
    /// Returns a cluster with function pods of the namespace `shop` on this node.
    fn new() -> Self {
        Self {
            cache: AuthorityCache::default(),
            needed: NeededNamespaces {
                all: ["shop".into()].into(),
                local: ["shop".into()].into(),
            },
            inherited: Access::Open,
            now: clock::now(),
            version: 0,
        }
    }

    /// Adds or updates an installation in `home`, whose UID is `home` too.
    fn install(&mut self, home: &str, declared: Option<DeclaredNamespaces>) {
        self.version += 1;
        let account = InstallationAccount {
            uid: home.into(),
            version: self.version.to_string(),
            declared,
            exceeded: None,
        };
        self.cache.put(installation(home), account);
    }

    fn label(&mut self, name: &str, labels: &[&str]) {
        self.needed.all.insert(name.into());
        self.cache.put_labels(NamespaceLabels {
            uid: name.into(),
            name: name.into(),
            labels: labels.iter().map(ToString::to_string).collect(),
        });
    }

    /// Adds `count` installations that serve only their own namespaces, and allows them.
    fn install_teams(&mut self, count: u32) {
        for number in 0..count {
            let home = format!("team-{number}");
            self.install(&home, Some(DeclaredNamespaces::default()));
            self.label(&home, &[]);
        }
        self.run(PACE * count, Allowed);
    }

    fn track(&mut self) -> ExceededLimits {
        let is_guarded = self.inherited != Access::Open;
        self.cache.track(&self.needed, |_| is_guarded, self.now)
    }

    /// Lets time pass, gives each review the same result, and returns the reviews.
    fn run(&mut self, time: Duration, result: ReviewResult) -> Vec<ReviewRequest> {
        self.run_with(time, |_| result)
    }

    fn run_with(
        &mut self,
        time: Duration,
        answer: impl Fn(&ReviewRequest) -> ReviewResult,
    ) -> Vec<ReviewRequest> {
        let end = self.now + time;
        self.track();

        let mut requests = Vec::new();
        while let Some((at, request)) = self.cache.next_review().cloned()
            && at <= end
        {
            self.now = at;
            if self.cache.record(&request, answer(&request), at) {
                self.track();
            }
            requests.push(request);
        }

        self.now = end;
        if self.cache.has_expired(end) {
            self.track();
        }
        requests
    }

    fn access(&self, namespace: &str) -> Access {
        let is_served = self.cache.authorized_installations(namespace).count() > 0;
        match (self.cache.enforces_guards_in(namespace), is_served) {
            (false, false) => Access::Open,
            (true, false) => Access::Guarded,
            (true, true) => Access::Served,
            (false, true) => panic!("{namespace} is served without guards"),
        }
    }
}

fn installation(home: &str) -> Installation {
    Installation {
        namespace: home.into(),
        name: "slimfaas".into(),
    }
}

fn request(home: &str, namespace: Option<&str>) -> ReviewRequest {
    let scope = namespace.map_or(ReviewScope::Cluster, |name| {
        ReviewScope::Namespace(name.into())
    });
    ReviewRequest::new(&installation(home), scope)
}

fn allow_own_namespace(request: &ReviewRequest) -> ReviewResult {
    if request.is_foreign() {
        Denied
    } else {
        Allowed
    }
}

fn declare(names: &[&str], label: Option<&str>) -> DeclaredNamespaces {
    DeclaredNamespaces {
        names: names.iter().copied().map(Arc::from).collect(),
        label: label.map(str::to_owned),
    }
}

/// Asserts the access to `shop` after `results`, which are two thirds of the grace period apart.
#[track_caller]
fn check(home: &str, inherited: Access, results: &[ReviewResult], expected: Access) {
    for declared in [None, Some(declare(&["shop"], None))] {
        let mut cluster = Cluster::new();
        cluster.inherited = inherited;
        cluster.install(home, declared);
        cluster.track();

        for result in results {
            cluster.now += GRACE * 2 / 3;
            let review = request(home, Some("shop"));
            cluster.cache.record(&review, *result, cluster.now);
        }
        assert_eq!(cluster.access("shop"), expected);

        cluster.cache.remove(home);
        cluster.track();
        assert_eq!(cluster.access("shop"), Access::Open, "after uninstalling");
    }
}

#[test]
fn errors_and_brief_revocations_open_nothing() {
    use Access::{Guarded, Open, Served};

    check("faas", Open, &[Failed, Failed], Guarded);
    check("faas", Open, &[Denied], Open);
    check("faas", Open, &[Denied, Allowed, Failed, Failed], Served);
    check("faas", Open, &[Allowed, Denied, Denied], Guarded);
    check("faas", Open, &[Allowed, Denied, Denied, Denied], Open);
    check("faas", Guarded, &[Denied, Failed], Guarded);
    check("faas", Guarded, &[Denied, Denied], Open);
    check("shop", Open, &[Denied, Denied, Denied], Guarded);
}

#[test]
fn new_installations_are_paced_limited_and_close_nothing() {
    let mut cluster = Cluster::new();
    cluster.install("faas", None);
    let first = cluster.run(Duration::ZERO, Denied);
    assert_eq!(first, [request("faas", Some("shop"))]);

    cluster.install("evil", Some(declare(&["shop"], None)));
    cluster.track();
    let hostile = (cluster.now + PACE, request("evil", Some("shop")));
    assert_eq!(cluster.access("shop"), Access::Open);
    assert_eq!(cluster.cache.next_review(), Some(&hostile));

    let account = cluster.cache.installations()[&installation("evil")].clone();
    for number in 1..100 {
        let further = Installation {
            namespace: "evil".into(),
            name: number.to_string().into(),
        };
        let exceeded = cluster.cache.put(further, account.clone());
        assert_eq!(exceeded.is_some(), number >= INSTALLATIONS_PER_NAMESPACE);
    }
    assert_eq!(
        cluster.cache.installations().len(),
        1 + INSTALLATIONS_PER_NAMESPACE
    );
}

#[test]
fn a_hundred_installations_are_reviewed_once_and_then_rarely() {
    for declared in [Some(DeclaredNamespaces::default()), None] {
        let mut cluster = Cluster::new();
        cluster.needed = NeededNamespaces::default();
        let homes: Vec<_> = (0..100).map(|number| format!("team-{number}")).collect();
        for home in &homes {
            cluster.install(home, declared.clone());
            cluster.label(home, &[]);
        }

        assert_eq!(cluster.run(PACE * 100, Allowed).len(), 100);
        for home in &homes {
            assert_eq!(cluster.access(home), Access::Served);
        }

        // That is at most 0.05 a second, and no installation is left out.
        let routine = cluster.run(HOUR, Allowed);
        assert!(routine.len() <= 180, "{} reviews", routine.len());
        assert_eq!(BTreeSet::from_iter(routine).len(), 100);
    }
}

#[test]
fn an_update_of_the_service_account_repeats_its_reviews() {
    let mut cluster = Cluster::new();
    let declared = declare(&["shop"], None);
    cluster.install("faas", Some(declared.clone()));
    cluster.run(Duration::ZERO, Allowed);
    assert_eq!(cluster.run(ROUTINE_DELAY / 2, Denied), []);

    cluster.install("faas", Some(declared));
    cluster.run(Duration::ZERO, Denied);

    assert_eq!(cluster.access("shop"), Access::Guarded);
}

#[test]
fn one_review_serves_only_the_declared_namespaces_of_a_cluster_role() {
    let mut cluster = Cluster::new();
    cluster.install("faas", Some(declare(&["listed"], Some(LABEL))));
    cluster.label("faas", &[]);
    cluster.label("listed", &[]);
    cluster.label("labelled", &[LABEL]);
    cluster.label("shop", &["preview=false"]);

    let expected = [request("faas", Some("faas")), request("faas", None)];
    assert_eq!(cluster.run(PACE * 10, Allowed), expected);
    for namespace in ["faas", "listed", "labelled"] {
        assert_eq!(cluster.access(namespace), Access::Served);
    }
    assert_eq!(cluster.access("shop"), Access::Open);

    cluster.label("shop", &[LABEL]);
    assert_eq!(cluster.run(PACE, Allowed), []);
    assert_eq!(cluster.access("shop"), Access::Served);

    cluster.label("shop", &[]);
    cluster.run(GRACE / 2, Allowed);
    assert_eq!(cluster.access("shop"), Access::Guarded);
    cluster.run(GRACE / 2, Allowed);
    assert_eq!(cluster.access("shop"), Access::Open);
}

#[test]
fn a_namespace_whose_labels_are_unknown_is_guarded_only_for_an_allowed_installation() {
    for (result, expected) in [(Allowed, Access::Guarded), (Denied, Access::Open)] {
        let mut cluster = Cluster::new();
        cluster.install("faas", Some(declare(&[], Some(LABEL))));

        cluster.run(PACE, result);

        assert_eq!(cluster.access("shop"), expected);
    }
}

#[test]
fn authority_does_not_pass_to_a_new_namespace_of_the_same_name() {
    let mut cluster = Cluster::new();
    cluster.install("faas", Some(declare(&["shop"], None)));
    cluster.label("shop", &[]);
    cluster.run(PACE, Allowed);

    cluster.cache.remove_namespace("shop");
    cluster.run(Duration::ZERO, Denied);

    assert_eq!(cluster.access("shop"), Access::Open);
}

#[test]
fn too_many_declarations_are_reported_and_spare_the_local_namespaces() {
    let mut cluster = Cluster::new();
    for number in 0..=DECLARATIONS_MAX.isqrt() {
        cluster.install(&format!("home-{number}"), None);
        cluster.label(&format!("app-{number}"), &[]);
    }

    let exceeded = cluster.track();

    let installations = cluster.cache.installations().len();
    assert!(exceeded.contains_key(&AgentLimit::AccessReviews));
    assert!(cluster.cache.reviews.len() <= DECLARATIONS_MAX + installations);
    assert_eq!(
        cluster.cache.namespaces["shop"].declarations.len(),
        installations
    );
}

#[test]
fn undeclared_and_then_large_installations_are_limited_first() {
    let names: Vec<_> = (0..1000).map(|number| format!("app-{number}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();

    for declared in [None, Some(declare(&names, None))] {
        let mut cluster = Cluster::new();
        for name in &names {
            cluster.label(name, &[]);
        }
        for number in 0..=DECLARATIONS_MAX / names.len() {
            cluster.install(&format!("evil-{number}"), declared.clone());
        }
        cluster.install("faas", Some(declare(&["app-999"], None)));

        let exceeded = cluster.track();

        let declaration = request("faas", Some("app-999"));
        assert!(cluster.cache.reviews.contains_key(&declaration));
        assert!(exceeded[&AgentLimit::AccessReviews].starts_with("evil"));
    }
}

#[test]
fn updates_of_a_service_account_are_rate_limited_and_do_not_stop_routine_reviews() {
    let mut cluster = Cluster::new();
    cluster.install_teams(10);
    for number in 0..50 {
        cluster.label(&format!("app-{number}"), &[]);
    }
    cluster.install("evil", None);
    cluster.run(PACE * 100, Denied);

    let mut reviews = Vec::new();
    for _ in 0..120 {
        cluster.install("evil", None);
        reviews.extend(cluster.run(Duration::from_secs(15), Denied));
    }

    // The burst, and in each of the 90 periods a repeated and a routine review.
    reviews.retain(|review| review.installation == installation("evil"));
    assert!(reviews.len() <= 32 + 2 * 91, "{} reviews", reviews.len());
    for number in 0..10 {
        assert_eq!(cluster.access(&format!("team-{number}")), Access::Guarded);
    }
}

#[test]
fn a_late_role_binding_does_not_wait_for_the_routine_cycle() {
    let mut cluster = Cluster::new();
    cluster.install_teams(100);
    let remote: Vec<_> = (0..20).map(|number| format!("team-{number}")).collect();
    let remote: Vec<_> = remote.iter().map(String::as_str).collect();
    cluster.install("evil", Some(declare(&remote, None)));
    cluster.install("old", None);
    cluster.install("faas", Some(declare(&["shop"], None)));
    cluster.run_with(HOUR, allow_own_namespace);

    let idle = cluster.run_with(HOUR * 2, allow_own_namespace);
    let allowed: BTreeSet<_> = idle.iter().filter(|review| !review.is_foreign()).collect();
    assert!(idle.len() <= 361, "{} reviews", idle.len());
    assert_eq!(allowed.len(), 100);
    assert_eq!(cluster.access("shop"), Access::Open);

    let reviews = cluster.run(ROUTINE_DELAY + ROUTINE_PACE * 2, Allowed);
    assert!(reviews.contains(&request("faas", Some("shop"))));
    assert_eq!(cluster.access("shop"), Access::Served);
}

#[test]
fn only_the_denials_of_an_unserved_namespace_expire() {
    let mut cluster = Cluster::new();
    cluster.install("faas", Some(declare(&["shop"], None)));
    cluster.run(ROUTINE_DELAY / 2, Denied);

    assert!(cluster.cache.expire_denials("shop"));
    cluster.run(Duration::ZERO, Allowed);

    assert_eq!(cluster.access("shop"), Access::Served);
    assert!(!cluster.cache.expire_denials("shop"));
}

#[test]
fn authority_outlasts_a_change_of_the_label_until_the_new_review_is_conclusive() {
    for (before, after) in [(None, Some(LABEL)), (Some(LABEL), None)] {
        for (result, expected) in [(Allowed, Access::Served), (Denied, Access::Guarded)] {
            let mut cluster = Cluster::new();
            cluster.label("shop", &[]);
            cluster.install("faas", Some(declare(&["shop"], before)));
            cluster.run(RETRY_DELAY_MAX, Allowed);

            cluster.install("faas", Some(declare(&["shop"], after)));
            cluster.track();
            assert_eq!(cluster.access("shop"), Access::Served);
            cluster.run(RETRY_DELAY_MAX, Denied);
            assert_eq!(cluster.access("shop"), Access::Served);

            cluster.run(RETRY_DELAY_MAX, result);
            assert_eq!(cluster.access("shop"), expected);
            assert_eq!(cluster.cache.reviews.len(), 1);
        }
    }
}

#[test]
fn a_recreated_namespace_has_no_authority_before_the_deletion_is_reported() {
    let mut cluster = Cluster::new();
    cluster.install("faas", Some(declare(&["shop"], None)));
    cluster.label("shop", &[]);
    cluster.run(PACE, Allowed);

    cluster.cache.put_labels(NamespaceLabels {
        uid: "recreated".into(),
        name: "shop".into(),
        labels: BTreeSet::new(),
    });
    cluster.cache.remove_namespace("shop");
    cluster.run(Duration::ZERO, Denied);

    assert_eq!(cluster.access("shop"), Access::Open);
}

/// Returns a cluster whose RBAC is watched, in which `faas` serves `shop` beside 100 teams.
fn watched_cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.cache.apply_rbac(&RbacEvent::Listed, cluster.now);
    cluster.install_teams(100);
    cluster.install("faas", Some(declare(&["shop"], None)));
    cluster.install("evil", Some(declare(&["team-1"], None)));
    cluster.run_with(HOUR, |review| {
        if review.installation == installation("evil") {
            Denied
        } else {
            Allowed
        }
    });
    cluster
}

fn change_rbac(cluster: &mut Cluster, scope: RbacScope) {
    cluster
        .cache
        .apply_rbac(&RbacEvent::Changed(scope), cluster.now);
}

#[test]
fn an_idle_agent_reviews_nothing_unless_a_watch_of_rbac_fails() {
    let mut cluster = watched_cluster();
    change_rbac(&mut cluster, RbacScope::Namespace("unrelated".into()));
    assert_eq!(cluster.run(HOUR * 24, Allowed), []);

    let failure = RbacEvent::Failed("forbidden".to_owned());
    cluster.cache.apply_rbac(&failure, cluster.now);
    assert_eq!(
        BTreeSet::from_iter(cluster.run(HOUR * 2, Allowed)).len(),
        102
    );

    // A RoleBinding was deleted during the failure.
    cluster.cache.apply_rbac(&RbacEvent::Listed, cluster.now);
    cluster.run(PACE * 110, Denied);
    assert_eq!(cluster.access("shop"), Access::Guarded);
}

#[test]
fn a_revocation_is_reviewed_at_once_and_ends_the_guards_after_the_grace_period() {
    for scope in [
        RbacScope::Namespace("shop".into()),
        RbacScope::Account(installation("faas")),
    ] {
        let mut cluster = watched_cluster();

        change_rbac(&mut cluster, scope);
        assert_eq!(cluster.run(PACE, Denied), [request("faas", Some("shop"))]);
        assert_eq!(cluster.access("shop"), Access::Guarded);

        cluster.run(GRACE * 2, Denied);
        assert_eq!(cluster.access("shop"), Access::Open);
        assert_eq!(cluster.run(HOUR, Denied), []);
    }
}

/// Returns a cluster in which a cluster-wide change has left hundreds of reviews of `faas` waiting.
fn cluster_with_backlog() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.cache.apply_rbac(&RbacEvent::Listed, cluster.now);
    cluster.install("faas", None);
    for number in 0..300 {
        cluster.label(&format!("team-{number}"), &[]);
    }
    cluster.run(HOUR * 4, Allowed);

    change_rbac(&mut cluster, RbacScope::Cluster);
    cluster.run(ROUTINE_PACE, Allowed);
    cluster
}

#[test]
fn a_revocation_does_not_wait_for_the_backlog_of_a_cluster_wide_change() {
    for name in ["shop", "team-150", "team-99"] {
        let mut cluster = cluster_with_backlog();
        let revoked = request("faas", Some(name));

        change_rbac(&mut cluster, RbacScope::Namespace(name.into()));
        let reviews = cluster.run(ROUTINE_PACE, Denied);

        assert!(reviews.contains(&revoked), "{name}");
    }
}

#[test]
fn a_tenant_cannot_stall_the_backlog_of_a_cluster_wide_change() {
    let mut cluster = cluster_with_backlog();

    let mut reviewed = BTreeSet::new();
    for _ in 0..600 {
        change_rbac(&mut cluster, RbacScope::Namespace("shop".into()));
        reviewed.extend(cluster.run(Duration::from_secs(1), Allowed));
    }

    assert!(reviewed.len() >= 20, "{} declarations", reviewed.len());
}

#[test]
fn a_result_just_after_a_change_or_a_failed_review_is_not_the_last() {
    for (duration, early_result) in [(PACE, Allowed), (GRACE, Failed)] {
        let mut cluster = watched_cluster();
        change_rbac(&mut cluster, RbacScope::Namespace("shop".into()));
        cluster.run(duration, early_result);
        assert_eq!(cluster.access("shop"), Access::Served);

        cluster.run(duration + CONFIRMATION_DELAY, Denied);
        assert_ne!(cluster.access("shop"), Access::Served);
    }
}

#[test]
fn inherited_guards_end_although_rbac_does_not_change() {
    let mut cluster = Cluster::new();
    cluster.inherited = Access::Guarded;
    cluster.cache.apply_rbac(&RbacEvent::Listed, cluster.now);
    cluster.install("faas", Some(declare(&["shop"], None)));

    cluster.run(GRACE * 2, Denied);

    assert_eq!(cluster.access("shop"), Access::Open);
}

#[test]
fn a_tenant_that_keeps_changing_its_role_bindings_causes_few_reviews() {
    let mut cluster = watched_cluster();

    let mut reviews = 0;
    for _ in 0..600 {
        change_rbac(&mut cluster, RbacScope::Namespace("shop".into()));
        reviews += cluster.run(Duration::from_secs(1), Allowed).len();
    }

    // The burst, and in each of the 30 periods a repeated and a routine review.
    assert!(reviews <= 32 + 2 * 31, "{reviews} reviews");
}
