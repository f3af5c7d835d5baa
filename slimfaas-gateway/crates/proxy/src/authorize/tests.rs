//! The decision table of each way in. All are for the function `shop/orders`.

use std::sync::Arc;

use slimfaas_config::annotations;
use slimfaas_ebpf::contract::{IdentityEntry, IdentityFlags};
use slimfaas_ebpf::identity::{name_digest, namespace_digest};
use slimfaas_model::access::callback::{CallbackNetworks, CallbackUrl};
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::path::{PathPrefix, RequestPath};
use slimfaas_model::access::visibility::Visibility::{Private, Public};
use slimfaas_model::access::visibility::{
    CallerSelector, EventSubscription, PathRule, SubscriptionMode, Trust,
};
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::service::ServiceTarget;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_registry::listing::{ListState, Listing};
use slimfaas_registry::view::Function;
use slimfaas_registry::{FunctionReport, Registry};

use super::call::AuthorizedCall;
use super::callback_url::{CallbackDenied, CallbackPolicy};
use super::delivery::{AuthorizedDelivery, DeliveryDenied, Originator, authorize_callback};
use super::role::CallerRole;
use super::service::ServiceAccess::{AllowAll, CheckEachPath, Deny};
use super::service::ServiceTraffic::{Proxied, Switched, Unused};
use super::service::{ServiceAuthorization, ServicePeer, decide_access};
use crate::rejection::{Rejection, Untrusted};

fn function(spec: FunctionSpec) -> Arc<Function> {
    register(
        &Registry::new("shop"),
        FunctionId::new("shop", "orders"),
        spec,
    )
}

fn target(pod_port: Option<u16>) -> ServiceTarget {
    ServiceTarget {
        function: FunctionId::new("shop", "orders"),
        pod_port,
        pod: None,
        role_service: None,
        includes_unready_pods: false,
    }
}

fn register(registry: &Registry, id: FunctionId, spec: FunctionSpec) -> Arc<Function> {
    registry.put(report(&id, spec));
    Arc::clone(registry.view().function(&id).unwrap())
}

fn report(id: &FunctionId, spec: FunctionSpec) -> FunctionReport {
    FunctionReport {
        id: id.clone(),
        kind: WorkloadKind::Deployment,
        created: 0,
        spec: Arc::new(spec),
        problems: Arc::default(),
        image: None,
        replicas_requested: 0,
        autoscaler: None,
        workload: Default::default(),
        pods: Vec::new(),
    }
}

/// Registers `shop/orders` with one annotation, which may be invalid.
fn register_annotated(registry: &Registry, key: &str, text: &str) -> Arc<Function> {
    let id = FunctionId::new("shop", "orders");
    let given = [(format!("SlimFaas/{key}"), text.to_owned())].into();
    let (spec, problems) = annotations::parse(&given);

    registry.put(FunctionReport {
        problems: problems.into(),
        ..report(&id, spec)
    });
    Arc::clone(registry.view().function(&id).unwrap())
}

/// Returns a spec whose path `/admin` is private, and which excludes the workload `tracker`.
fn restricted() -> FunctionSpec {
    FunctionSpec {
        path_rules: vec![PathRule {
            prefix: PathPrefix::new("/admin"),
            visibility: Private,
        }],
        excluded_callers: ["tracker".to_owned()].into(),
        ..FunctionSpec::default()
    }
}

fn pod(namespace: &str, name: &str) -> Caller {
    Caller::Pod {
        workload: FunctionId::new(namespace, name),
        trust: Trust::Trusted,
    }
}

fn untrusted(name: &str) -> Caller {
    Caller::Pod {
        workload: FunctionId::new("shop", name),
        trust: Trust::Untrusted,
    }
}

fn selector(namespace: &str, name: &str) -> CallerSelector {
    CallerSelector {
        namespace: namespace.to_owned(),
        workload: Some(name.to_owned()),
    }
}

/// Returns a client that is known by its address only.
fn peer(caller: &Caller) -> ServicePeer<'_> {
    ServicePeer {
        caller,
        address: [192, 0, 2, 1].into(),
        entry: None,
        is_proxy: false,
    }
}

#[test]
fn only_public_paths_need_no_caller() {
    let function = function(restricted());

    for (path, expected) in [("/", true), ("/admin", false), ("/x/../admin", false)] {
        let authorized = AuthorizedCall::public(&function, || RequestPath::new(path));
        assert_eq!(authorized.is_some(), expected, "{path}");
    }
}

#[test]
fn a_denied_caller_cannot_tell_a_private_function_from_an_unknown_one() {
    let function = function(restricted());

    for caller in [Caller::Operator, pod("shop", "web")] {
        assert!(AuthorizedCall::internal(Some(&function), &caller).is_ok());
    }
    for (caller, expected) in [
        (Caller::Outside, Rejection::NotFound),
        (Caller::Gateway, Rejection::NotFound),
        (pod("bank", "web"), Rejection::NotFound),
        (pod("shop", "tracker"), Rejection::NotFound),
        (untrusted("web"), Rejection::NotFound),
        (Caller::Page, Untrusted::Origin.into()),
    ] {
        for called in [Some(&function), None] {
            let rejection = AuthorizedCall::internal(called, &caller).err();
            assert_eq!(rejection.as_ref(), Some(&expected), "{caller:?}");
        }
    }
}

#[test]
fn results_are_reported_by_the_function_and_its_internal_callers() {
    let function = function(restricted());

    for (caller, expected) in [
        (untrusted("orders"), true),
        (pod("shop", "web"), true),
        (untrusted("web"), false),
        (pod("bank", "orders"), false),
        (Caller::Outside, false),
    ] {
        let authorized =
            super::visibility::may_report(&caller, false, &function.id, &function.spec);
        assert_eq!(authorized, expected, "{caller:?}");
    }
}

#[test]
fn an_event_needs_access_to_its_subscription_and_its_path() {
    let mut spec = restricted();
    for (event, visibility) in [("open", Public), ("closed", Private)] {
        let event = event.to_owned();
        spec.subscribe_events.push(EventSubscription {
            event,
            visibility,
            mode: SubscriptionMode::Broadcast,
        });
    }
    let function = function(spec);

    for (caller, event, path, expected) in [
        (Caller::Outside, "open", "/", true),
        (Caller::Outside, "open", "/admin", false),
        (Caller::Outside, "closed", "/", false),
        (pod("shop", "web"), "closed", "/admin", true),
        (pod("shop", "web"), "other", "/", false),
    ] {
        let authorized = AuthorizedCall::event(&function, &caller, event, &RequestPath::new(path));
        assert_eq!(authorized.is_some(), expected, "{caller:?} {event} {path}");
    }
}

#[test]
fn a_tcp_function_gets_no_events() {
    let function = function(FunctionSpec {
        is_tcp: true,
        subscribe_events: vec![EventSubscription {
            event: "open".to_owned(),
            mode: SubscriptionMode::Stored,
            visibility: Public,
        }],
        ..FunctionSpec::default()
    });

    let path = RequestPath::new("/");
    assert!(AuthorizedCall::event(&function, &Caller::Outside, "open", &path).is_none());
}

#[test]
fn private_external_subscribers_accept_the_namespace_of_the_gateway() {
    for (subscription, caller, expected) in [
        (Public, Caller::Outside, true),
        (Private, Caller::Outside, false),
        (Private, pod("bank", "web"), false),
        (Private, pod("shop", "web"), true),
    ] {
        let authorized = AuthorizedDelivery::external(subscription, &caller, "shop");
        assert_eq!(authorized.is_some(), expected, "{caller:?}");
    }
}

#[test]
fn a_source_of_callbacks_counts_as_removed_only_in_a_listed_namespace() {
    use DeliveryDenied::{RulesUnknown, SourceRemoved};
    const RECEIVER: &str = "/function/ship";
    let without = |namespace: &str, state| Listing::AllExcept([(namespace.into(), state)].into());

    let registry = Registry::new("shop");
    let known = FunctionId::new("shop", "orders");
    let absent = FunctionId::new("shop", "absent");
    let mut spec = FunctionSpec::default();
    spec.durable.callback_urls = vec![CallbackUrl::parse(RECEIVER).unwrap()];
    register(&registry, known.clone(), spec);

    for (listing, expected) in [
        (Listing::COMPLETE, SourceRemoved),
        (without("bank", ListState::Partial), SourceRemoved),
        (Listing::Nothing, RulesUnknown),
        (without("shop", ListState::Partial), RulesUnknown),
    ] {
        registry.set_listing(listing.clone());
        let view = registry.view();

        let denial = authorize_callback(&view, &absent, RECEIVER).err();
        assert_eq!(denial, Some(expected), "{listing:?}");
        assert!(
            authorize_callback(&view, &known, RECEIVER).is_ok(),
            "{listing:?}"
        );
    }
}

#[test]
fn a_typo_in_an_access_rule_is_told_from_other_problems() {
    let too_many = ["web"; 300].join(",");
    for (key, text, expected) in [
        ("DefaultVisibility", "Pubic", true),
        ("PathsStartWithVisibility", "Pubic:/", true),
        ("UrlsPathStartWithVisibility", "Pubic:/", true),
        ("SubscribeEvents", "Pubic:paid", true),
        ("CallbackUrls", "htps://example.com", true),
        ("ExcludeDeploymentsFromVisibilityPrivate", &too_many, true),
        ("DefaultVisibility", "Private", false),
        ("ReplicasMin", "many", false),
    ] {
        let given = [(format!("SlimFaas/{key}"), text.to_owned())].into();
        let (spec, problems) = annotations::parse(&given);

        let is_invalid = annotations::has_invalid_access_rules(&spec, &problems);
        assert_eq!(is_invalid, expected, "{key}: {problems:?}");
    }
}

#[test]
fn deliveries_and_their_redirects_have_the_permissions_of_the_original_caller() {
    let mut spec = restricted();
    spec.subscribe_events.push(EventSubscription {
        event: "closed".to_owned(),
        visibility: Private,
        mode: SubscriptionMode::Stored,
    });
    let function = function(spec);
    let private = RequestPath::new("/admin");

    // The last column: whether a redirect may lead to a private path, if the delivery is allowed.
    for (caller, event, expected) in [
        (Caller::Operator, None, Ok(true)),
        (pod("shop", "web"), Some("closed"), Ok(true)),
        (pod("shop", "tracker"), None, Ok(false)),
        (Caller::Outside, None, Ok(false)),
        (Caller::Outside, Some("removed"), Ok(false)),
        (
            Caller::Outside,
            Some("closed"),
            Err(DeliveryDenied::Private),
        ),
    ] {
        let originator = Originator {
            caller: &caller,
            event,
        };

        let delivery = AuthorizedDelivery::new(&function, originator, &RequestPath::ROOT);
        let redirects = delivery.map(|delivery| delivery.allows_redirect(&private));
        assert_eq!(redirects, expected, "{caller:?} {event:?}");

        let direct = AuthorizedDelivery::new(&function, originator, &private);
        assert_eq!(direct.is_ok(), expected == Ok(true), "{caller:?} {event:?}");
    }
}

#[test]
fn a_subscription_overrides_the_default_visibility_of_a_delivery_but_no_path_rule() {
    let subscriptions = [
        ("open", Public),
        ("closed", Private),
        ("both", Private),
        ("both", Public),
    ];

    for (default_visibility, event, target, is_public) in [
        (Public, Some("open"), "/", true),
        (Public, Some("open"), "/admin", false),
        (Public, Some("open"), "/x/../admin", false),
        (Public, Some("closed"), "/", false),
        (Public, Some("both"), "/", true),
        (Public, Some("both"), "/admin", false),
        (Public, Some("removed"), "/", true),
        (Public, Some("removed"), "/admin", false),
        (Private, Some("open"), "/", true),
        (Private, Some("open"), "/admin", false),
        (Private, Some("removed"), "/", false),
        (Private, None, "/", false),
    ] {
        let mut spec = restricted();
        spec.default_visibility = default_visibility;
        for (name, visibility) in subscriptions {
            spec.subscribe_events.push(EventSubscription {
                event: name.to_owned(),
                visibility,
                mode: SubscriptionMode::Stored,
            });
        }
        let function = function(spec);
        let path = RequestPath::new(target);

        for (caller, expected) in [
            (Caller::Outside, is_public),
            (pod("shop", "tracker"), is_public),
            (pod("shop", "web"), true),
        ] {
            let case = format!("{default_visibility:?} {event:?} {target} {caller:?}");
            let originator = Originator {
                caller: &caller,
                event,
            };

            let direct = AuthorizedDelivery::new(&function, originator, &path);
            assert_eq!(direct.is_ok(), expected, "{case}");

            let to_root = AuthorizedDelivery::new(&function, originator, &RequestPath::ROOT);
            let is_redirected = to_root.is_ok_and(|delivery| delivery.allows_redirect(&path));
            assert_eq!(is_redirected, expected, "{case}");
        }
    }
}

#[test]
fn a_tcp_function_gets_no_deliveries() {
    let function = function(FunctionSpec {
        is_tcp: true,
        ..FunctionSpec::default()
    });
    let originator = Originator {
        caller: &Caller::Operator,
        event: None,
    };

    let delivery = AuthorizedDelivery::new(&function, originator, &RequestPath::ROOT);
    assert_eq!(delivery.err(), Some(DeliveryDenied::Tcp));
}

#[test]
fn a_delivery_waits_if_a_typo_has_made_its_function_private() {
    let originator = Originator {
        caller: &Caller::Outside,
        event: None,
    };

    for (text, expected) in [
        ("Public", None),
        ("Private", Some(DeliveryDenied::Private)),
        ("Pubic", Some(DeliveryDenied::RulesUnknown)),
    ] {
        let function = register_annotated(&Registry::new("shop"), "DefaultVisibility", text);

        let delivery = AuthorizedDelivery::new(&function, originator, &RequestPath::ROOT);
        assert_eq!(delivery.err(), expected, "{text}");
    }
}

#[test]
fn a_stored_callback_needs_a_receiver_that_is_still_listed() {
    use DeliveryDenied::{CallbackNotListed, RulesUnknown};

    for (listed, expected) in [
        ("https://a.test/done", None),
        ("https://b.test/done,https://a.test/done", None),
        ("https://a.test/other", Some(CallbackNotListed)),
        ("https://b.test/done", Some(CallbackNotListed)),
        ("htps://a.test/done", Some(RulesUnknown)),
    ] {
        let registry = Registry::new("shop");
        let source = register_annotated(&registry, "CallbackUrls", listed);

        let decision = authorize_callback(&registry.view(), &source.id, "https://a.test/done/7");
        assert_eq!(decision.err(), expected, "{listed}");
    }
}

#[test]
fn a_service_port_applies_the_rules_of_the_pods_or_of_the_gateway() {
    let public = function(FunctionSpec::default());
    let private = function(restricted());
    let public_tcp = function(FunctionSpec {
        is_tcp: true,
        ..FunctionSpec::default()
    });
    let private_tcp = function(FunctionSpec {
        is_tcp: true,
        ..restricted()
    });

    let cases = [
        (&public, Switched, Caller::Outside, CheckEachPath),
        (&public, Switched, Caller::Gateway, CheckEachPath),
        (&private, Switched, pod("shop", "web"), AllowAll),
        (&private, Switched, pod("shop", "tracker"), Deny),
        (&private, Switched, Caller::Outside, Deny),
        (&private, Switched, Caller::Gateway, Deny),
        (&private, Proxied, pod("shop", "web"), CheckEachPath),
        (&private, Proxied, Caller::Outside, CheckEachPath),
        (&private, Unused, Caller::Outside, CheckEachPath),
        (&public_tcp, Proxied, Caller::Outside, CheckEachPath),
        (&public_tcp, Switched, Caller::Gateway, Deny),
        (&private_tcp, Proxied, pod("shop", "web"), AllowAll),
        (&private_tcp, Proxied, pod("bank", "web"), Deny),
        (&private_tcp, Unused, pod("shop", "web"), AllowAll),
    ];
    for (row, (function, traffic, caller, expected)) in cases.into_iter().enumerate() {
        let access = decide_access(function, traffic, &peer(&caller));
        assert_eq!(access, expected, "row {row}");
    }

    let ingress = pod("shop", "ingress");
    let proxy = ServicePeer {
        is_proxy: true,
        ..peer(&ingress)
    };
    assert_eq!(decide_access(&private_tcp, Proxied, &proxy), Deny);
    assert_eq!(decide_access(&private_tcp, Unused, &proxy), Deny);
    assert_eq!(decide_access(&private_tcp, Switched, &proxy), AllowAll);
}

#[test]
fn allowed_callers_must_be_authenticated_trusted_and_not_excluded() {
    let function = function(FunctionSpec {
        allowed_callers: vec![selector("bank", "web"), selector("shop", "tracker")],
        ..restricted()
    });
    let trusted = Some(IdentityFlags::default());

    for (namespace, name, flags, expected) in [
        ("bank", "web", trusted, AllowAll),
        ("bank", "web", None, Deny),
        ("bank", "web", Some(IdentityFlags::UNTRUSTED), Deny),
        ("bank", "other", trusted, Deny),
        ("shop", "tracker", trusted, Deny),
    ] {
        let caller = pod(namespace, name);
        let entry = flags.map(|flags| IdentityEntry {
            namespace: namespace_digest(namespace),
            name: name_digest(namespace, name),
            flags,
            ..IdentityEntry::default()
        });
        let client = ServicePeer {
            entry: entry.as_ref(),
            ..peer(&caller)
        };

        let access = decide_access(&function, Switched, &client);
        assert_eq!(access, expected, "{caller:?} {flags:?}");
    }
}

#[test]
fn every_form_of_exclusion_outranks_allowed_callers() {
    let caller = pod("shop", "my_report");
    let entry = IdentityEntry {
        namespace: namespace_digest("shop"),
        ..IdentityEntry::default()
    };
    let client = ServicePeer {
        entry: Some(&entry),
        ..peer(&caller)
    };

    for (excluded, expected) in [("other", AllowAll), ("my-report", Deny), ("*", Deny)] {
        let function = function(FunctionSpec {
            allowed_callers: vec![CallerSelector::parse("shop/*").unwrap()],
            excluded_callers: [excluded.to_owned()].into(),
            ..restricted()
        });
        assert_eq!(
            decide_access(&function, Switched, &client),
            expected,
            "{excluded}"
        );
    }
}

#[test]
fn a_service_connection_is_checked_again_once_its_function_is_private() {
    let public = function(FunctionSpec::default());
    let service =
        ServiceAuthorization::new(&public, &target(None), Switched, &peer(&Caller::Outside))
            .unwrap();

    assert!(service.authorize_all_paths(&public).is_some());
    assert!(
        service
            .authorize_all_paths(&function(restricted()))
            .is_none()
    );
}

#[test]
fn private_functions_and_members_stay_closed_on_every_port() {
    let public = function(FunctionSpec::default());
    let private = function(restricted());
    let member = function(FunctionSpec {
        has_routes: false,
        ..FunctionSpec::default()
    });

    let cases = [
        (&public, Some(22), Switched, Caller::Outside, true),
        (&public, Some(22), Switched, Caller::Gateway, false),
        (&private, Some(22), Switched, pod("shop", "web"), true),
        (&private, Some(22), Switched, Caller::Outside, false),
        (&private, Some(22), Unused, Caller::Outside, false),
        (&member, None, Proxied, Caller::Gateway, false),
    ];
    for (row, (function, port, traffic, caller, expected)) in cases.into_iter().enumerate() {
        let service = ServiceAuthorization::new(function, &target(port), traffic, &peer(&caller));
        assert_eq!(service.is_some(), expected, "row {row}");
    }
}

#[test]
fn roles_follow_from_the_group_and_the_way_in() {
    use CallerRole::{Insider, Member, Outsider, Unidentified};

    let registry = Registry::new("shop");
    let [orders, plain, ..] = [
        ("shop", "orders", Some("a")),
        ("shop", "plain", None),
        ("shop", "web", Some("a")),
        ("shop", "blog", Some("b")),
        ("bank", "web", Some("a")),
    ]
    .map(|(namespace, name, group)| {
        let spec = FunctionSpec {
            group: group.map(Into::into),
            ..FunctionSpec::default()
        };
        register(&registry, FunctionId::new(namespace, name), spec)
    });
    let job = |namespace| Caller::Job {
        job: FunctionId::new(namespace, "migrate"),
    };

    let view = registry.view();
    for (function, caller, by_service, by_route) in [
        (&orders, pod("shop", "web"), Member, Insider),
        (&orders, pod("shop", "blog"), Outsider, Outsider),
        (&orders, pod("bank", "web"), Outsider, Outsider),
        (&orders, job("shop"), Insider, Insider),
        (&orders, job("bank"), Outsider, Outsider),
        (&orders, Caller::Outside, Unidentified, Unidentified),
        (&plain, pod("shop", "plain"), Member, Outsider),
        (&plain, job("shop"), Outsider, Outsider),
    ] {
        assert_eq!(
            CallerRole::by_service(&caller, function, &view),
            by_service,
            "{caller:?}"
        );
        assert_eq!(
            CallerRole::by_route(&caller, function, &view),
            by_route,
            "{caller:?}"
        );
    }
}

#[test]
fn listed_callers_do_not_wake_by_a_service() {
    let function = function(FunctionSpec {
        passive_callers: vec![selector("shop", "monitor")],
        ..FunctionSpec::default()
    });

    for (name, traffic, expected) in [
        ("web", Switched, false),
        ("monitor", Proxied, true),
        ("orders", Proxied, false),
    ] {
        let caller = pod("shop", name);
        let service =
            ServiceAuthorization::new(&function, &target(None), traffic, &peer(&caller)).unwrap();
        assert_eq!(service.is_passive(), expected, "{name} {traffic:?}");
    }
}

#[test]
fn listed_networks_do_not_wake_by_a_service() {
    let function = function(FunctionSpec {
        passive_networks: vec!["10.1.0.0/28".parse().unwrap()],
        ..FunctionSpec::default()
    });
    let identity = IdentityEntry::default();

    for (address, entry, expected) in [
        ("10.1.0.7", None, true),
        ("10.1.0.17", None, false),
        ("10.1.0.7", Some(&identity), false),
    ] {
        let client = ServicePeer {
            address: address.parse().unwrap(),
            entry,
            ..peer(&Caller::Outside)
        };
        let service =
            ServiceAuthorization::new(&function, &target(None), Switched, &client).unwrap();
        assert_eq!(service.is_passive(), expected, "{address} {entry:?}");
    }
}

#[test]
fn allowing_the_gateways_namespace_does_not_admit_the_clients_of_its_sidecar() {
    let function = function(FunctionSpec {
        default_visibility: Private,
        allowed_callers: vec![CallerSelector::parse("edge/*").unwrap()],
        ..FunctionSpec::default()
    });
    let identity = IdentityEntry {
        namespace: namespace_digest("edge"),
        ..IdentityEntry::default()
    };

    for (caller, expected) in [(pod("edge", "web"), AllowAll), (Caller::Gateway, Deny)] {
        let client = ServicePeer {
            entry: Some(&identity),
            ..peer(&caller)
        };
        assert_eq!(decide_access(&function, Switched, &client), expected);
    }
}

#[test]
fn the_clients_of_a_gateways_sidecar_wake_even_if_its_namespace_is_listed() {
    let function = function(FunctionSpec {
        passive_callers: vec![CallerSelector::parse("edge/*").unwrap()],
        ..FunctionSpec::default()
    });
    let identity = IdentityEntry {
        namespace: namespace_digest("edge"),
        ..IdentityEntry::default()
    };

    for (caller, expected) in [(pod("edge", "web"), true), (Caller::Gateway, false)] {
        let client = ServicePeer {
            entry: Some(&identity),
            ..peer(&caller)
        };
        let service =
            ServiceAuthorization::new(&function, &target(None), Switched, &client).unwrap();
        assert_eq!(service.is_passive(), expected, "{caller:?}");
    }
}

#[test]
fn a_listed_namespace_does_not_wake_by_a_service_without_agents() {
    let function = function(FunctionSpec {
        passive_callers: vec![CallerSelector::parse("tools/*").unwrap()],
        ..FunctionSpec::default()
    });

    for (namespace, expected) in [("tools", true), ("shop", false)] {
        let caller = pod(namespace, "web");
        let service =
            ServiceAuthorization::new(&function, &target(None), Switched, &peer(&caller)).unwrap();
        assert_eq!(service.is_passive(), expected, "{namespace}");
    }
}

#[test]
fn a_result_callback_needs_a_listed_url_that_the_caller_may_reach() {
    use CallbackDenied::{Address, NotAFunctionPath, NotListed, UnknownFunction};

    let receiver = function(restricted());
    let prefixes = ["/function/", "/job/", "https://a.test/", "http://10.0.0.1/"]
        .map(|prefix| CallbackUrl::parse(prefix).unwrap());
    let inside = &pod("shop", "web");
    let outside = &Caller::Outside;

    for (caller, url, expected) in [
        (outside, "/function/orders", None),
        (outside, "http://gateway/function/orders", Some(NotListed)),
        (outside, "/function//orders", Some(NotAFunctionPath)),
        (outside, "/function/orders/admin", Some(UnknownFunction)),
        (inside, "/function/orders/admin", None),
        (inside, "/job/report", Some(NotAFunctionPath)),
        (outside, "https://a.test/done", None),
        (outside, "https://b.test/function/orders", Some(NotListed)),
        (outside, "http://10.0.0.1/done", Some(Address)),
    ] {
        let policy = CallbackPolicy {
            caller,
            prefixes: &prefixes,
            networks: &CallbackNetworks::default_for(false),
        };
        let url = CallbackUrl::parse(url).unwrap();

        let decision = policy.authorize(&url, |_name| Some(Arc::clone(&receiver)));
        assert_eq!(decision.err(), expected, "{caller:?} {url}");
    }
}
