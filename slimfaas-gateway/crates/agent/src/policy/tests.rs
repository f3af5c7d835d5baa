//! Tests of the map contents that follow from a node's pods.

use proptest::prelude::*;
use serde_json::{Value, json};
use slimfaas_kube_objects::fixtures::decoded;
use slimfaas_kube_objects::installation::AGENT_NAME;
use slimfaas_kube_objects::services::slice::ServiceSlice;
use slimfaas_model::plan::RoutePath;
use slimfaas_model::scaling::group::GroupId;
use slimfaas_platform::clock;

use super::*;
use crate::api_server::objects::{
    AgentSecret, AgentWatch, InstallationAccount, NamespaceLabels, NodeChange,
};
use crate::desired::MapChange;
use crate::observed::authority::ReviewResult;
use crate::observed::{PODS_MAX, PolicyImpact};

const SALT: Key = Key::from_secret([0x11; 16]);

/// Returns the state of the node `n1`, with an installation in the namespace `shop`.
fn node() -> ObservedState {
    let mut observed = ObservedState::new("n1", "system");
    let mut secret = AgentSecret::owned_by(None);
    secret.set("salt", Some("1".repeat(32)));
    secret.set("current", Some("2".repeat(32)));

    observed.apply(NodeChange::Secret("s".into(), secret));
    observed.apply(installation());
    observed.apply(NodeChange::Listed(AgentWatch::LocalPods));
    observed.apply(NodeChange::Listed(AgentWatch::RemotePods));
    observed.apply(NodeChange::Listed(AgentWatch::AllNamespaces));
    observed.apply(NodeChange::Listed(AgentWatch::NamespacePolicies));
    observed.apply(NodeChange::Listed(AgentWatch::Installations));
    observed
}

fn installation() -> NodeChange {
    let installation = Installation {
        namespace: "shop".into(),
        name: "faas".into(),
    };
    let account = InstallationAccount {
        uid: "i".into(),
        version: String::new(),
        namespace_label: None,
    };
    NodeChange::Installation(installation, account)
}

/// Like [`node`], where the namespace `bank` has the label that the installation declares.
fn node_with_bank() -> ObservedState {
    const LABEL: &str = "served=true";

    let mut observed = node();
    let mut change = installation();
    if let NodeChange::Installation(_, account) = &mut change {
        account.namespace_label = Some(LABEL.to_owned());
    }
    observed.apply(change);
    observed.authority.put_labels(NamespaceLabels {
        uid: "bank".into(),
        name: "bank".into(),
        labels: [LABEL.to_owned()].into(),
    });
    observed
}

fn uid(id: CgroupId) -> Arc<str> {
    format!("{id:036}").into()
}

/// Returns a ready pod that runs as the ServiceAccount `name`.
fn pod(id: CgroupId, [node, namespace, name]: [&str; 3], annotations: Value) -> NodePod {
    let object = json!({
        "metadata": {
            "uid": &*uid(id),
            "namespace": namespace,
            "name": name,
            "annotations": annotations,
        },
        "spec": {
            "nodeName": node,
            "serviceAccountName": name,
            "containers": [{"name": "c", "ports": [{"name": "peer", "containerPort": 3262}]}],
        },
    });

    let pod = NodePod::of(&decoded(&object), "n1").expect("it is scheduled");
    NodePod {
        is_ready: true,
        ..pod
    }
}

fn add(observed: &mut ObservedState, id: CgroupId, place: [&str; 3], annotations: Value) {
    put(observed, id, pod(id, place, annotations));
}

/// Adds or replaces a pod. On `n1` it gets the cgroup `id`.
fn put(observed: &mut ObservedState, id: CgroupId, pod: NodePod) -> PolicyImpact {
    if &*pod.node == "n1" {
        observed.cgroups.pods.insert(
            uid(id),
            PodCgroup {
                id,
                path: "pod".into(),
            },
        );
    }
    observed.apply(NodeChange::Pod(Box::new(pod)))
}

fn private() -> Value {
    json!({"SlimFaas/Function": "true", "SlimFaas/DefaultVisibility": "Private"})
}

/// Plans a policy from nothing.
fn plan(observed: &mut ObservedState) -> NodePolicy {
    let mut policy = NodePolicy::default();
    observed.track_authority(&policy.maps, clock::now());
    replan(observed, &mut policy);
    policy
}

/// The work of one update of the policy.
#[derive(Debug, PartialEq)]
struct Work {
    planned_workloads: usize,
    writes: Vec<MapChange>,
}

/// Updates a policy, as the main loop does.
fn replan(observed: &mut ObservedState, policy: &mut NodePolicy) -> Work {
    let changed = observed.pods.take_changed_callers();
    let update = policy
        .plan(observed, &[], changed, &mut ExceededLimits::new())
        .expect("the Secret is known");

    let work = Work {
        planned_workloads: update.covered.len(),
        writes: policy.maps.changes_for(&update),
    };
    policy.maps.commit(update);
    work
}

#[test]
fn a_job_with_the_account_of_the_gateways_gets_no_reports() {
    for (kind, expected) in [("StatefulSet", 1), ("Job", 0)] {
        let mut observed = node();
        let mut pod = pod(1, ["n2", "shop", "faas"], json!({}));
        pod.owner.kind = kind.into();
        pod.address = Some(SocketAddr::from(([10, 0, 0, 1], 5000)));
        put(&mut observed, 1, pod);

        assert_eq!(running_gateways(&observed).len(), expected, "{kind}");
    }
}

#[test]
fn guard_lasts_as_long_as_the_cgroup() {
    let mut observed = node();
    add(&mut observed, 10, ["n1", "shop", "orders"], private());

    observed.apply(NodeChange::Gone(AgentWatch::LocalPods, uid(10)));
    assert_eq!(
        plan(&mut observed).maps.guards[&10].flags,
        GuardFlags::default()
    );

    observed.set_cgroups(Default::default());
    assert!(plan(&mut observed).maps.known.is_empty());
}

#[test]
fn a_proxy_for_the_pods_of_a_node_has_no_identity() {
    for (app, has_identity) in [("web", true), ("ztunnel", false)] {
        let object = json!({
            "metadata": {"uid": &*uid(10), "namespace": "mesh", "name": app, "labels": {"app": app}},
            "spec": {"nodeName": "n1", "containers": [{"name": "c"}]},
        });
        let pod = NodePod::of(&decoded(&object), "n1").unwrap();
        let mut observed = node();
        put(&mut observed, 10, pod);

        let identity = plan(&mut observed).maps.cgroups[&10];
        assert_eq!(identity != Identity::NONE, has_identity, "{app}");
    }
}

#[test]
fn static_pods_are_open_but_forged_mirror_pods_open_nothing() {
    let mut observed = node();
    add(&mut observed, 10, ["n1", "shop", "orders"], private());
    for (uid, id) in [(uid(11), 11), ("a".repeat(32).into(), 12), (uid(13), 13)] {
        observed.cgroups.pods.insert(
            uid,
            PodCgroup {
                id,
                path: "pod".into(),
            },
        );
    }

    add(
        &mut observed,
        20,
        ["n1", "evil", "mirror"],
        json!({"kubernetes.io/config.mirror": &*uid(10)}),
    );
    add(
        &mut observed,
        21,
        ["n1", "kube-system", "etcd"],
        json!({"kubernetes.io/config.mirror": &*uid(11)}),
    );

    let guards = plan(&mut observed).maps.guards;
    assert!(!guards[&10].flags.has(GuardFlags::OPEN), "forged mirror");
    assert!(guards[&11].flags.has(GuardFlags::OPEN), "real mirror");
    assert!(guards[&12].flags.has(GuardFlags::OPEN), "static pod");
    assert!(!guards.contains_key(&13), "unknown pod");
}

#[test]
fn pods_that_grow_displace_only_their_own_namespace() {
    let mut observed = node();
    for id in 100..125 {
        add(&mut observed, id, ["n2", "shop", "web"], json!({}));
    }
    for id in 200..220 {
        add(&mut observed, id, ["n2", "evil", "web"], json!({}));
    }
    assert!(observed.exceeded.is_empty());

    let long: Arc<str> = "x".repeat(253).into();
    let small: Vec<_> = observed.pods.in_namespace("evil").cloned().collect();
    for mut pod in small {
        pod.owner.kind.clone_from(&long);
        pod.owner.name.clone_from(&long);
        pod.service_account.clone_from(&long);
        observed.apply(NodeChange::Pod(Box::new(pod)));
    }

    assert_eq!(observed.pods.in_namespace("shop").count(), 25);
    assert!(observed.pods.in_namespace("evil").count() <= (PODS_MAX - 25) / 3);
    assert_eq!(
        observed.exceeded,
        [(AgentLimit::Pods, "evil".into())].into()
    );
}

#[test]
fn a_flood_of_pods_displaces_only_its_own_namespace() {
    let mut observed = node();
    add(&mut observed, 10, ["n2", "shop", "early"], json!({}));
    for id in (100..).take(2 * PODS_MAX) {
        add(
            &mut observed,
            id,
            ["n2", "evil", &format!("flood-{id}")],
            json!({}),
        );
    }
    add(&mut observed, 11, ["n2", "shop", "late"], json!({}));

    let workloads = plan(&mut observed).workloads;
    assert_eq!(
        observed.exceeded,
        [(AgentLimit::Pods, "evil".into())].into()
    );
    assert_eq!(workloads.len(), PODS_MAX);
    assert_eq!(
        workloads
            .values()
            .filter(|owner| &*owner.namespace == "shop")
            .count(),
        2
    );
}

/// Finds the names of two pods in `shop` that have the same identity.
fn colliding_names() -> (String, String) {
    let mut names = BTreeMap::new();
    for number in 0..1_000_000 {
        let name = format!("f{number}");
        let identity = identity_of(SALT, "shop", "Pod", &name);
        if let Some(earlier) = names.insert(identity, name.clone()) {
            return (earlier, name);
        }
    }
    panic!("a million identities of 32 bits must collide");
}

#[test]
fn colliding_workloads_lose_their_identity_but_not_their_guards() {
    let (one, other) = colliding_names();
    let mut observed = node();
    add(&mut observed, 10, ["n1", "shop", &one], private());
    add(&mut observed, 11, ["n2", "shop", &other], json!({}));

    let mut policy = plan(&mut observed);

    assert_eq!(policy.contested.len(), 2);
    assert!(policy.maps.known.is_empty());
    assert_eq!(policy.maps.cgroups[&10], Identity::NONE);
    assert_eq!(policy.maps.guards[&10].flags, GuardFlags::default());

    observed.apply(NodeChange::Gone(AgentWatch::RemotePods, uid(11)));
    replan(&mut observed, &mut policy);
    assert!(policy.contested.is_empty());
    assert!(policy.maps.known.contains_key(&policy.maps.cgroups[&10]));
}

#[test]
fn peer_port_is_guarded_once_all_gateways_have_a_real_agent() {
    let mut observed = node();
    add(&mut observed, 10, ["n1", "shop", "faas"], json!({}));
    add(&mut observed, 11, ["n2", "shop", "faas"], json!({}));
    add(&mut observed, 12, ["n1", "system", AGENT_NAME], json!({}));
    add(&mut observed, 13, ["n2", "evil", AGENT_NAME], json!({}));
    assert!(plan(&mut observed).maps.ports.is_empty());

    add(&mut observed, 14, ["n2", "system", AGENT_NAME], json!({}));
    assert_eq!(
        plan(&mut observed).maps.ports,
        [(PortKey::new(10, 3262), PortFlags::PEER)].into()
    );
}

#[test]
fn pods_of_all_nodes_follow_their_namespaces_group_except_gateways() {
    let mut observed = node();
    add(&mut observed, 10, ["n1", "shop", "web"], json!({}));
    add(&mut observed, 11, ["n2", "shop", "worker"], json!({}));
    add(&mut observed, 12, ["n1", "shop", "faas"], json!({}));
    add(&mut observed, 13, ["n1", "bank", "web"], json!({}));
    for id in 10..=13 {
        let mut pod = observed.pods.get(&uid(id)).unwrap().clone();
        pod.inherits_group = true;
        observed.apply(NodeChange::Pod(Box::new(pod)));
    }
    let group = |name| NodeChange::Group {
        namespace: "shop".into(),
        name,
    };

    observed.apply(group(Some("staging".into())));
    let policy = plan(&mut observed);
    let web = identity_of(SALT, "shop", "Pod", "web");
    assert_eq!(policy.members.len(), 2);
    assert_eq!(
        policy.maps.members,
        [(web, group_digest("shop", "staging"))].into()
    );

    observed.apply(group(None));
    assert!(plan(&mut observed).members.is_empty());
}

#[test]
fn a_denied_declaration_leaves_the_pods_of_a_namespace_alone() {
    for (result, candidates) in [(ReviewResult::Denied, 0), (ReviewResult::Allowed, 1)] {
        let mut observed = node_with_bank();
        let mut web = pod(10, ["n1", "bank", "web"], json!({}));
        web.inherits_group = true;
        assert_eq!(put(&mut observed, 10, web), PolicyImpact::Authority);
        plan(&mut observed);
        assert_eq!(observed.group_candidates().count(), 1, "before the review");

        let (at, request) = observed.authority.next_review().unwrap().clone();
        observed.authority.record(&request, result, at);

        assert_eq!(observed.group_candidates().count(), candidates);
    }
}

#[test]
fn a_pod_of_another_node_costs_at_most_its_own_workload() {
    let mut observed = node();
    add(&mut observed, 10, ["n1", "shop", "orders"], private());
    for id in 20..60 {
        add(
            &mut observed,
            id,
            ["n2", "shop", &id.to_string()],
            private(),
        );
    }
    let mut policy = plan(&mut observed);

    let replica = pod(60, ["n3", "shop", "20"], private());
    let unready = NodePod {
        is_ready: false,
        ..replica.clone()
    };
    let deletion = NodeChange::Gone(AgentWatch::RemotePods, uid(60));
    assert_eq!(put(&mut observed, 60, replica), PolicyImpact::Unaffected);
    assert_eq!(put(&mut observed, 60, unready), PolicyImpact::Unaffected);
    assert_eq!(observed.apply(deletion), PolicyImpact::Unaffected);

    let first_pod = pod(61, ["n3", "shop", "new"], private());
    assert_eq!(put(&mut observed, 61, first_pod), PolicyImpact::Node);
    let expected = Work {
        planned_workloads: 1,
        writes: vec![MapChange::SetWorkload(
            identity_of(SALT, "shop", "Pod", "new"),
            entry_of("shop", "Pod", "new"),
        )],
    };
    assert_eq!(replan(&mut observed, &mut policy), expected);
}

#[test]
fn new_pods_are_classified_before_the_lists_and_inherited_guards_stay() {
    let mut earlier = node();
    add(&mut earlier, 10, ["n1", "shop", "orders"], private());
    add(&mut earlier, 20, ["n2", "shop", "caller"], json!({}));
    let inherited = plan(&mut earlier).maps;

    let mut observed = ObservedState::new("n1", "system");
    add(&mut observed, 10, ["n1", "shop", "orders"], private());
    add(&mut observed, 11, ["n1", "bank", "web"], json!({}));
    add(&mut observed, 12, ["n1", "bank", "ledger"], private());
    let mut maps = inherited.clone();
    let update = classify_new_pods(&observed, &maps);

    assert_eq!(
        maps.changes_for(&update),
        [
            MapChange::SetGuard(11, OPEN_POD),
            MapChange::SetGuard(12, CLOSED_POD)
        ]
    );

    maps.commit(update);
    add(&mut observed, 11, ["n1", "bank", "web"], private());
    assert_eq!(
        maps.changes_for(&classify_new_pods(&observed, &maps)),
        [MapChange::SetGuard(11, CLOSED_POD)]
    );
    assert_eq!(maps.known, inherited.known);
}

#[test]
fn a_provisional_guard_ends_with_its_cgroup() {
    let mut observed = ObservedState::new("n1", "system");
    add(&mut observed, 10, ["n1", "shop", "orders"], private());
    let mut maps = MapContents::default();
    maps.commit(classify_new_pods(&observed, &maps));

    observed.cgroups.pods.clear();
    let before_scan = classify_new_pods(&observed, &maps);
    observed.cgroups.parents.insert(2, "kubepods".into());
    let after_scan = classify_new_pods(&observed, &maps);

    assert!(before_scan.maps.guards.contains_key(&10));
    assert!(after_scan.maps.guards.is_empty());
}

#[test]
fn a_new_private_pod_repeats_the_denied_review_of_its_namespace() {
    let mut observed = node_with_bank();
    add(&mut observed, 10, ["n1", "bank", "ledger"], private());
    let mut now = clock::now();
    observed.track_authority(&MapContents::default(), now);
    for _ in 0..6 {
        let (at, request) = observed.authority.next_review().cloned().unwrap();
        observed
            .authority
            .record(&request, ReviewResult::Denied, at);
        now = at;
    }

    let new_pod = pod(11, ["n1", "bank", "ledger"], private());
    assert_eq!(put(&mut observed, 11, new_pod), PolicyImpact::Authority);
    observed.track_authority(&MapContents::default(), now);

    let (at, _) = observed.authority.next_review().unwrap();
    assert_eq!((*at - now).as_secs(), 1);
}

#[derive(Clone, Debug)]
enum Event {
    Pod(CgroupId, Box<NodePod>),
    PodDeleted(CgroupId),
    Group(Option<&'static str>),
    Installed,
    Uninstalled,
}

/// Returns few pods, workloads and addresses, so that events often meet.
fn any_pod() -> impl Strategy<Value = Event> {
    let workloads = vec![
        ["shop", "web"],
        ["shop", "faas"],
        ["bank", "web"],
        ["system", AGENT_NAME],
    ];
    let workload = prop::sample::select(workloads);

    (10..16_u64, workload, 0..3_u8, any::<[bool; 5]>()).prop_map(|(id, workload, host, flags)| {
        let [namespace, name] = workload;
        let [
            is_private,
            is_ready,
            is_untrusted,
            has_group,
            inherits_group,
        ] = flags;
        let node = format!("n{}", id % 3);
        let annotations = if is_private { private() } else { json!({}) };

        let mut pod = pod(id, [&node, namespace, name], annotations);
        let ip = IpAddr::from([10, 0, 0, host]);
        pod.ip = Some(ip);
        pod.address = Some(SocketAddr::new(ip, 5000));
        pod.is_ready = is_ready;
        pod.inherits_group = inherits_group;
        if is_untrusted {
            pod.trust = Trust::Untrusted;
        }
        if has_group {
            pod.group = Some(GroupId {
                namespace: namespace.into(),
                name: "own".into(),
            });
        }
        Event::Pod(id, Box::new(pod))
    })
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => any_pod(),
        3 => (10..16_u64).prop_map(Event::PodDeleted),
        1 => prop::option::of(Just("staging")).prop_map(Event::Group),
        1 => Just(Event::Installed),
        1 => Just(Event::Uninstalled),
    ]
}

fn apply(observed: &mut ObservedState, event: Event) -> PolicyImpact {
    let change = match event {
        Event::Pod(id, pod) => return put(observed, id, *pod),
        Event::PodDeleted(id) => NodeChange::Gone(AgentWatch::RemotePods, uid(id)),
        Event::Group(name) => NodeChange::Group {
            namespace: "shop".into(),
            name: name.map(Arc::from),
        },
        Event::Installed => installation(),
        Event::Uninstalled => NodeChange::Gone(AgentWatch::Installations, "i".into()),
    };
    observed.apply(change)
}

/// Returns a state with the same objects, but without their history.
fn relist(observed: &ObservedState) -> ObservedState {
    let mut fresh = node();
    if observed.authority.installations().is_empty() {
        apply(&mut fresh, Event::Uninstalled);
    }
    for id in 10..16 {
        if let Some(pod) = observed.pods.get(&uid(id)) {
            put(&mut fresh, id, pod.clone());
        }
    }
    fresh
}

proptest! {
    #[test]
    fn incremental_updates_equal_a_plan_from_nothing(
        events in prop::collection::vec(any_event(), 1..24),
    ) {
        let mut observed = node();
        let mut policy = plan(&mut observed);
        let mut facts = node_facts(&observed);
        let mut gateways = running_gateways(&observed);

        for event in events {
            let impact = apply(&mut observed, event);
            if impact == PolicyImpact::Authority {
                observed.track_authority(&MapContents::default(), clock::now());
                gateways = running_gateways(&observed);
            }
            if impact != PolicyImpact::Unaffected {
                replan(&mut observed, &mut policy);
                facts = node_facts(&observed);
            }

            let mut fresh = relist(&observed);
            let expected = plan(&mut fresh);
            prop_assert_eq!(&policy.workloads, &expected.workloads);
            prop_assert_eq!(&policy.members, &expected.members);
            prop_assert_eq!(&policy.maps.known, &expected.maps.known);
            prop_assert_eq!(&policy.maps.members, &expected.maps.members);
            prop_assert_eq!(&policy.maps.cgroups, &expected.maps.cgroups);
            prop_assert_eq!(&policy.maps.ports, &expected.maps.ports);
            prop_assert_eq!(&facts, &node_facts(&fresh));
            prop_assert_eq!(&gateways, &running_gateways(&fresh));

            // Guards depend on the history of reviews, so they are compared with the same history.
            prop_assert_eq!(&policy.maps, &plan(&mut observed).maps);
        }
    }
}

#[test]
fn the_ports_of_an_operator_get_no_calls_while_a_slice_names_them() {
    let mut observed = node();
    let member = NodePod {
        is_function: false,
        ..pod(10, ["n1", "shop", "pg"], private())
    };
    let mut slice = ServiceSlice::new(&member.owner.id(), "pg-rw", RoutePath::Switched, false);
    slice.operator_ports = vec![8000];
    put(&mut observed, 10, member);
    let port = PortKey::new(10, 8000);

    observed.apply(NodeChange::Slice("slice".into(), Box::new(slice)));
    assert_eq!(plan(&mut observed).maps.ports[&port], PortFlags::NO_CALLS);

    let impact = observed.apply(NodeChange::Gone(AgentWatch::Slices, "slice".into()));
    assert_eq!(impact, PolicyImpact::Node);
    assert!(!plan(&mut observed).maps.ports.contains_key(&port));
}

#[test]
fn a_guard_follows_the_access_rules_of_its_pod() {
    let mut access = pod(10, ["n1", "shop", "orders"], private()).access.unwrap();

    for (is_guarded, is_gateways_only, expected) in [
        (false, false, GuardFlags::OPEN),
        (false, true, GuardFlags::OPEN),
        (true, false, GuardFlags::default()),
        (true, true, GuardFlags::GATEWAYS_ONLY),
    ] {
        access.is_guarded = is_guarded;
        access.is_gateways_only = is_gateways_only;
        assert_eq!(guard_flags(&access), expected, "{access:?}");
    }
}

#[test]
fn a_scrape_port_gets_no_calls_unless_it_also_serves_the_function() {
    let mut orders = pod(10, ["n1", "shop", "orders"], private());
    let access = orders.access.as_mut().unwrap();
    access.open_ports = vec![22];
    access.scrape_ports = vec![80, 9090];
    access.call_ports = vec![80];
    let mut observed = node();
    put(&mut observed, 10, orders);

    let ports = plan(&mut observed).maps.ports;

    for (port, expected) in [
        (22, PortFlags::OPEN),
        (80, PortFlags::SCRAPE),
        (9090, PortFlags::SCRAPE.with(PortFlags::NO_CALLS)),
    ] {
        assert_eq!(ports[&PortKey::new(10, port)], expected, "{port}");
    }
}

#[test]
fn the_flags_of_a_workload_follow_its_role_and_trust() {
    let proxy = IdentityFlags::UNTRUSTED.with(IdentityFlags::INGRESS);

    for (namespace, name, is_function, trust, expected) in [
        (
            "shop",
            "web",
            false,
            Trust::Trusted,
            IdentityFlags::default(),
        ),
        (
            "shop",
            "web",
            true,
            Trust::Untrusted,
            IdentityFlags::UNTRUSTED,
        ),
        ("shop", "web", false, Trust::Untrusted, proxy),
        (
            "shop",
            "faas",
            false,
            Trust::Trusted,
            IdentityFlags::GATEWAY,
        ),
        (
            "system",
            AGENT_NAME,
            false,
            Trust::Trusted,
            IdentityFlags::AGENT,
        ),
    ] {
        let caller = NodePod {
            is_function,
            trust,
            ..pod(10, ["n2", namespace, name], json!({}))
        };
        let owner = caller.owner.clone();
        let mut observed = node();
        put(&mut observed, 10, caller);

        let flags = workload_entry(&observed, &owner).flags;
        assert_eq!(flags, expected, "{name} {is_function} {trust:?}");
    }
}
