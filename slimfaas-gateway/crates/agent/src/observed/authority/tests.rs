//! Tests of declarations, reviews and their schedule.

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
    /// Returns a cluster with function pods of the namespace `shop` on this node. That has
    /// the [`LABEL`].
    fn new() -> Self {
        let mut cluster = Self {
            cache: AuthorityCache::default(),
            needed: NeededNamespaces {
                all: ["shop".into()].into(),
                local: ["shop".into()].into(),
            },
            inherited: Access::Open,
            now: clock::now(),
            version: 0,
        };
        cluster.label("shop", &[LABEL]);
        cluster
    }

    /// Adds or updates an installation in `home`, whose UID is `home` too.
    fn install(&mut self, home: &str, label: Option<&str>) {
        self.version += 1;
        let account = InstallationAccount {
            uid: home.into(),
            version: self.version.to_string(),
            namespace_label: label.map(str::to_owned),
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
            self.install(&home, None);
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

/// Asserts the access to `shop` after `results`, which are two thirds of the grace period apart.
#[track_caller]
fn check(home: &str, inherited: Access, results: &[ReviewResult], expected: Access) {
    let mut cluster = Cluster::new();
    cluster.inherited = inherited;
    cluster.install(home, Some(LABEL));
    cluster.track();

    for result in results {
        cluster.now += GRACE * 2 / 3;
        let review = deciding_review(&installation(home), &"shop".into());
        cluster.cache.record(&review, *result, cluster.now);
    }
    assert_eq!(cluster.access("shop"), expected);

    cluster.cache.remove(home);
    cluster.track();
    assert_eq!(cluster.access("shop"), Access::Open, "after uninstalling");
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
    cluster.install("faas", Some(LABEL));
    let first = cluster.run(Duration::ZERO, Denied);
    assert_eq!(first, [request("faas", None)]);

    cluster.install("evil", Some(LABEL));
    cluster.track();
    let hostile = (cluster.now + PACE, request("evil", None));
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
    let mut cluster = Cluster::new();
    cluster.needed = NeededNamespaces::default();
    let homes: Vec<_> = (0..100).map(|number| format!("team-{number}")).collect();
    for home in &homes {
        cluster.install(home, None);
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

#[test]
fn an_update_of_the_service_account_repeats_its_reviews() {
    let mut cluster = Cluster::new();
    cluster.install("faas", Some(LABEL));
    cluster.run(Duration::ZERO, Allowed);
    assert_eq!(cluster.run(ROUTINE_DELAY / 2, Denied), []);

    cluster.install("faas", Some(LABEL));
    cluster.run(Duration::ZERO, Denied);

    assert_eq!(cluster.access("shop"), Access::Guarded);
}

#[test]
fn one_review_serves_only_the_declared_namespaces_of_a_cluster_role() {
    let mut cluster = Cluster::new();
    cluster.install("faas", Some(LABEL));
    cluster.label("faas", &[]);
    cluster.label("labelled", &[LABEL]);
    cluster.label("shop", &["preview=false"]);

    let expected = [request("faas", Some("faas")), request("faas", None)];
    assert_eq!(cluster.run(PACE * 10, Allowed), expected);
    for namespace in ["faas", "labelled"] {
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
        cluster.cache.remove_namespace("shop");
        cluster.install("faas", Some(LABEL));

        cluster.run(PACE, result);

        assert_eq!(cluster.access("shop"), expected);
    }
}

#[test]
fn authority_does_not_pass_to_a_new_namespace_of_the_same_name() {
    let mut cluster = Cluster::new();
    cluster.install("faas", Some(LABEL));
    cluster.run(PACE, Allowed);

    cluster.cache.remove_namespace("shop");
    cluster.label("shop", &[]);
    cluster.run(Duration::ZERO, Denied);

    assert_eq!(cluster.access("shop"), Access::Open);
}

#[test]
fn too_many_declarations_are_reported_and_spare_the_local_namespaces() {
    let mut cluster = Cluster::new();
    for number in 0..=DECLARATIONS_MAX.isqrt() {
        cluster.install(&format!("home-{number}"), Some(LABEL));
        cluster.label(&format!("app-{number}"), &[LABEL]);
    }

    let exceeded = cluster.track();

    let installations = cluster.cache.installations().len();
    assert!(exceeded.contains_key(&AgentLimit::AccessReviews));
    let namespaces = cluster.cache.namespaces.values();
    let declarations: usize = namespaces
        .map(|namespace| namespace.declarations.len())
        .sum();
    assert!(declarations <= DECLARATIONS_MAX + installations);
    assert_eq!(
        cluster.cache.namespaces["shop"].declarations.len(),
        installations
    );
}

#[test]
fn large_installations_are_limited_first() {
    const NAMESPACES: usize = 1000;
    const COMMON: &str = "common=true";

    let mut cluster = Cluster::new();
    for number in 0..NAMESPACES {
        cluster.label(&format!("app-{number}"), &[COMMON]);
    }
    cluster.label("app-999", &[COMMON, LABEL]);
    for number in 0..=DECLARATIONS_MAX / NAMESPACES {
        cluster.install(&format!("evil-{number}"), Some(COMMON));
    }
    cluster.install("faas", Some(LABEL));

    let exceeded = cluster.track();

    let declarations = &cluster.cache.namespaces["app-999"].declarations;
    assert!(declarations.contains(&request("faas", None)));
    assert!(exceeded[&AgentLimit::AccessReviews].starts_with("evil"));
}

#[test]
fn updates_of_a_service_account_are_rate_limited_and_do_not_stop_routine_reviews() {
    let mut cluster = Cluster::new();
    cluster.install_teams(10);
    cluster.label("evil", &[]);
    cluster.install("evil", Some(LABEL));
    cluster.run(PACE * 100, Denied);

    let mut reviews = Vec::new();
    for _ in 0..1800 {
        cluster.install("evil", Some(LABEL));
        reviews.extend(cluster.run(Duration::from_secs(1), Denied));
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
    for number in 0..20 {
        cluster.install(&format!("evil-{number}"), Some("remote=true"));
    }
    cluster.install("faas", Some(LABEL));
    cluster.run_with(HOUR, allow_own_namespace);

    let idle = cluster.run_with(HOUR * 2, allow_own_namespace);
    let allowed: BTreeSet<_> = idle.iter().filter(|review| !review.is_foreign()).collect();
    assert!(idle.len() <= 361, "{} reviews", idle.len());
    assert_eq!(allowed.len(), 100);
    assert_eq!(cluster.access("shop"), Access::Open);

    let reviews = cluster.run(ROUTINE_DELAY + ROUTINE_PACE * 2, Allowed);
    assert!(reviews.contains(&request("faas", None)));
    assert_eq!(cluster.access("shop"), Access::Served);
}

#[test]
fn only_the_denials_of_an_unserved_namespace_expire() {
    let mut cluster = Cluster::new();
    cluster.install("faas", Some(LABEL));
    cluster.run(ROUTINE_DELAY / 2, Denied);

    assert!(cluster.cache.expire_denials("shop"));
    cluster.run(Duration::ZERO, Allowed);

    assert_eq!(cluster.access("shop"), Access::Served);
    assert!(!cluster.cache.expire_denials("shop"));
}

#[test]
fn an_installation_without_a_label_serves_only_its_own_namespace() {
    let mut cluster = Cluster::new();
    cluster.label("faas", &[]);
    cluster.install("faas", None);

    assert_eq!(
        cluster.run(PACE * 10, Allowed),
        [request("faas", Some("faas"))]
    );
    assert_eq!(cluster.access("faas"), Access::Served);
    assert_eq!(cluster.access("shop"), Access::Open);
}

#[test]
fn a_withdrawn_label_ends_authority_at_once_and_guards_after_the_grace_period() {
    let mut cluster = Cluster::new();
    cluster.install("faas", Some(LABEL));
    cluster.run(PACE, Allowed);

    cluster.install("faas", None);
    cluster.track();
    assert_eq!(cluster.access("shop"), Access::Guarded);

    cluster.run(GRACE, Allowed);
    assert_eq!(cluster.access("shop"), Access::Open);
}

#[test]
fn a_recreated_namespace_has_no_authority_before_the_deletion_is_reported() {
    let mut cluster = Cluster::new();
    cluster.install("faas", Some(LABEL));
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
    cluster.install("faas", Some(LABEL));
    cluster.install("evil", Some("remote=true"));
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
    let mut cluster = watched_cluster();

    change_rbac(&mut cluster, RbacScope::Account(installation("faas")));
    assert_eq!(cluster.run(PACE, Denied), [request("faas", None)]);
    assert_eq!(cluster.access("shop"), Access::Guarded);

    cluster.run(GRACE * 2, Denied);
    assert_eq!(cluster.access("shop"), Access::Open);
    assert_eq!(cluster.run(HOUR, Denied), []);
}

#[test]
fn a_revocation_does_not_wait_for_the_backlog_of_a_cluster_wide_change() {
    for name in ["team-50", "team-99"] {
        let mut cluster = watched_cluster();
        change_rbac(&mut cluster, RbacScope::Cluster);
        cluster.run(PACE * 5, Allowed);

        change_rbac(&mut cluster, RbacScope::Namespace(name.into()));
        let reviews = cluster.run(PACE * 2, Denied);

        assert!(reviews.contains(&request(name, Some(name))), "{name}");
    }
}

#[test]
fn tenants_cannot_stall_the_backlog_of_a_cluster_wide_change() {
    let mut cluster = watched_cluster();
    change_rbac(&mut cluster, RbacScope::Cluster);

    // These tenants alone ask for more reviews than the pace allows.
    let mut reviewed = BTreeSet::new();
    for _ in 0..250 {
        for number in 0..20 {
            let name = format!("team-{number}");
            change_rbac(&mut cluster, RbacScope::Namespace(name.into()));
        }
        reviewed.extend(cluster.run(PACE, Allowed));
    }

    assert_eq!(reviewed.len(), cluster.cache.reviews.len());
}

#[test]
fn a_result_just_after_a_change_or_a_failed_review_is_not_the_last() {
    for (duration, early_result) in [(PACE, Allowed), (GRACE, Failed)] {
        let mut cluster = watched_cluster();
        change_rbac(&mut cluster, RbacScope::Account(installation("faas")));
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
    cluster.install("faas", Some(LABEL));

    cluster.run(GRACE * 2, Denied);

    assert_eq!(cluster.access("shop"), Access::Open);
}

#[test]
fn a_tenant_that_keeps_changing_its_role_bindings_causes_few_reviews() {
    let mut cluster = watched_cluster();

    let mut reviews = 0;
    for _ in 0..600 {
        change_rbac(&mut cluster, RbacScope::Namespace("team-1".into()));
        reviews += cluster.run(Duration::from_secs(1), Allowed).len();
    }

    // The burst, and in each of the 30 periods a repeated and a routine review.
    assert!(reviews <= 32 + 2 * 31, "{reviews} reviews");
}
