//! The caller's identity, as the kernel reports it to the server.

use std::collections::BTreeMap;

use anyhow::Result;
use slimfaas_ebpf::contract::{Counter, Identity, IdentityFlags, TagKeys, Verdict};

use super::actor::{Actor, Caller};
use super::fixture::{BANK, Fixture, KEY, Node, OTHER_KEY, SHOP, only, with_fixture};

const WEB: Identity = Identity(100);
const ORDERS: Identity = Identity(101);

/// Opens a connection and returns the caller that the server sees.
#[track_caller]
fn call(from: &mut Actor, to: &mut Actor, address: &str) -> Caller {
    assert_eq!(
        from.send(&format!("connect {address}")).expect("an answer"),
        "connected"
    );
    to.accept().expect("a caller")
}

#[track_caller]
fn check(caller: &Caller, identity: Identity, verdict: Verdict) {
    assert_eq!(
        (caller.identity, caller.verdict),
        (identity.0, verdict.as_u32()),
        "{caller:?}"
    );
    if verdict != Verdict::Known {
        assert_eq!((caller.namespace, caller.flags), (0, 0), "{caller:?}");
    }
}

fn counted(node: &Node, counter: Counter) -> Result<u64> {
    Ok(node.kernel.counters()?.counted[&counter])
}

#[test]
fn identifies_callers_by_cgroup() {
    with_fixture("identifies_callers_by_cgroup", |fixture| {
        let (network, mut node) = (fixture.network("a")?, fixture.node("a")?);
        node.know(WEB, SHOP, IdentityFlags::UNTRUSTED)?;
        let server = node.pod("server", ORDERS)?;
        let mut server = server.actor(&network)?;
        for bind in ["127.0.0.1", "[::1]", "[::]"] {
            let port = server.send(&format!("listen {bind}:0"))?;
            let addresses: &[&str] = if bind == "[::]" {
                &["127.0.0.1", "[::1]"]
            } else {
                &[bind]
            };
            for address in addresses {
                let address = format!("{address}:{port}");
                let mut known = node.pod("web", WEB)?.actor(&network)?;
                let caller = call(&mut known, &mut server, &address);
                check(&caller, WEB, Verdict::Known);
                assert_eq!(
                    (caller.namespace, caller.flags),
                    (SHOP.a, IdentityFlags::UNTRUSTED.0)
                );
                assert_eq!(
                    known.send(&format!("connect-anonymously {address}"))?,
                    "connected"
                );
                check(&server.accept()?, Identity::NONE, Verdict::Untagged);
                let mut foreign = node.pod("foreign", Identity(999))?.actor(&network)?;
                check(
                    &call(&mut foreign, &mut server, &address),
                    Identity(999),
                    Verdict::Foreign,
                );
                let mut unknown = node.unknown_pod("unknown")?.actor(&network)?;
                check(
                    &call(&mut unknown, &mut server, &address),
                    Identity::NONE,
                    Verdict::Untagged,
                );
                let mut system = Actor::start(&network.name, &node.system())?;
                check(
                    &call(&mut system, &mut server, &address),
                    Identity::NODE,
                    Verdict::Foreign,
                );
            }
        }
        Ok(())
    });
}

#[test]
fn established_connections_work_and_a_retransmitted_syn_keeps_its_tag() {
    with_fixture("established_connections_work", |fixture| {
        let (network, mut node) = (fixture.network("a")?, fixture.node("a")?);
        node.know(WEB, SHOP, IdentityFlags(0))?;
        let mut server = node.pod("server", ORDERS)?.actor(&network)?;
        let mut web = node.pod("web", WEB)?.actor(&network)?;
        let port = server.send("listen 127.0.0.1:0")?;
        check(
            &call(&mut web, &mut server, &format!("127.0.0.1:{port}")),
            WEB,
            Verdict::Known,
        );
        web.begin("exchange")?;
        assert_eq!(server.send("echo")?, "echoed");
        assert_eq!(web.read()?, "exchanged");
        assert_eq!(counted(&node, Counter::TagWritten)?, 1);
        // Drops the first SYN; it is retransmitted after a second.
        network.rules(
            "table inet lossy { set seen { type inet_service; flags dynamic; size 16; }
             chain in { type filter hook input priority 0; tcp flags syn / syn,ack tcp sport != @seen add @seen { tcp sport } drop; }
             }",
        )?;
        check(
            &call(&mut web, &mut server, &format!("127.0.0.1:{port}")),
            WEB,
            Verdict::Known,
        );
        assert_eq!(counted(&node, Counter::TagWritten)?, 3);
        assert_eq!(counted(&node, Counter::TagVerified)?, 2);
        Ok(())
    });
}

/// The server's node has no connect programs, as during a conflict with a network plugin.
#[test]
fn a_server_cannot_connect_with_the_identity_of_its_caller() {
    with_fixture("a_server_cannot_connect_as_its_caller", |fixture| {
        let network = fixture.network("n")?;
        let mut here = fixture.node("here")?;
        let mut web = here.pod("web", WEB)?.actor(&network)?;
        let mut orders = here.pod("orders", ORDERS)?.actor(&network)?;

        let mut there = fixture.bare_node("there", None)?;
        let parents = there.parents();
        there.attach_to(&BTreeMap::new(), &parents)?;
        there.change(|state| state.keys = only(KEY))?;
        let mut thief = there.pod("thief", Identity(999))?.actor(&network)?;

        let port = thief.send("listen 127.0.0.1:0")?;
        let caller = call(&mut web, &mut thief, &format!("127.0.0.1:{port}"));
        check(&caller, WEB, Verdict::Foreign);

        let port = orders.send("listen 127.0.0.1:0")?;
        thief.send(&format!("reuse-accepted 127.0.0.1:{port}"))?;
        check(&orders.accept()?, Identity::NONE, Verdict::Untagged);
        Ok(())
    });
}

/// Two nodes with maps of their own, and a router between them that rewrites addresses as
/// Kubernetes does.
#[test]
fn a_tag_survives_address_translation_between_nodes() {
    with_fixture("a_tag_survives_address_translation", |fixture| {
        let (client, router, server) = (
            fixture.network("c")?,
            fixture.network("r")?,
            fixture.network("s")?,
        );
        client.connect(
            "vc",
            &["10.90.1.2/24", "fd90:1::2/64"],
            &router,
            &["10.90.1.1/24", "fd90:1::1/64"],
        )?;
        server.connect(
            "vs",
            &["10.90.2.2/24", "fd90:2::2/64"],
            &router,
            &["10.90.2.1/24", "fd90:2::1/64"],
        )?;
        client.run(&["ip", "route", "add", "default", "via", "10.90.1.1"])?;
        client.run(&["ip", "-6", "route", "add", "default", "via", "fd90:1::1"])?;
        router.sysctl("net.ipv4.ip_forward=1")?;
        router.sysctl("net.ipv6.conf.all.forwarding=1")?;
        // Rewrites the service's address to a pod's, and client addresses to the router's. The
        // server has no route back to the client, so only rewritten packets work.
        router.rules(
            "table inet nat {
             chain pre { type nat hook prerouting priority -100;
               ip daddr 10.96.0.1 tcp dport 80 dnat ip to 10.90.2.2:8080;
               ip6 daddr fd96::1 tcp dport 80 dnat ip6 to [fd90:2::2]:8080; }
             chain post { type nat hook postrouting priority 100; oifname \"vs1\" masquerade; }
             }",
        )?;
        let (mut here, mut there) = (fixture.node("here")?, fixture.node("there")?);
        there.know(WEB, SHOP, IdentityFlags(0))?;
        let mut server = there.pod("server", ORDERS)?.actor(&server)?;
        let mut web = here.pod("web", WEB)?.actor(&client)?;
        server.send("listen [::]:8080")?;
        for (address, seen_from) in [
            ("10.96.0.1:80", "10.90.2.1"),
            ("10.90.2.2:8080", "10.90.2.1"),
            ("[fd96::1]:80", "fd90:2::1"),
            ("[fd90:2::2]:8080", "fd90:2::1"),
        ] {
            let caller = call(&mut web, &mut server, address);
            check(&caller, WEB, Verdict::Known);
            assert_eq!(caller.address, seen_from);
        }
        assert_eq!(counted(&here, Counter::TagWritten)?, 4);
        assert_eq!(counted(&there, Counter::TagVerified)?, 4);
        Ok(())
    });
}

/// A client's node and a server's node on one network.
fn two_nodes(
    fixture: &Fixture,
) -> Result<(super::network::Network, Node, Node, Actor, Actor, String)> {
    let network = fixture.network("n")?;
    let (mut here, mut there) = (fixture.node("here")?, fixture.node("there")?);
    there.know(WEB, SHOP, IdentityFlags(0))?;
    let mut server = there.pod("server", ORDERS)?.actor(&network)?;
    let web = here.pod("web", WEB)?.actor(&network)?;
    let port = server.send("listen 127.0.0.1:0")?;
    Ok((
        network,
        here,
        there,
        web,
        server,
        format!("127.0.0.1:{port}"),
    ))
}

#[test]
fn tags_of_another_cluster_count_as_forged() {
    with_fixture("tags_of_another_cluster_count_as_forged", |fixture| {
        let (_network, mut here, mut there, mut web, mut server, address) = two_nodes(fixture)?;
        here.change(|state| state.keys = only(OTHER_KEY))?;
        check(&call(&mut web, &mut server, &address), WEB, Verdict::Forged);
        assert_eq!(counted(&there, Counter::TagForged)?, 1);
        let forgers = there.kernel.forgers()?;
        assert_eq!(forgers.len(), 1);
        assert_eq!(
            (forgers[0].address.to_string().as_str(), forgers[0].count),
            ("127.0.0.1", 1)
        );
        // Without a key nothing is signed, and nothing verified.
        here.change(|state| state.keys = TagKeys::default())?;
        check(
            &call(&mut web, &mut server, &address),
            Identity::NONE,
            Verdict::Untagged,
        );
        here.change(|state| state.keys = only(KEY))?;
        there.change(|state| state.keys = TagKeys::default())?;
        check(&call(&mut web, &mut server, &address), WEB, Verdict::Forged);
        Ok(())
    });
}

/// Every order in which two nodes can learn of the steps of a rotation.
#[test]
fn keys_rotate_without_a_gap() {
    with_fixture("keys_rotate_without_a_gap", |fixture| {
        let (_network, mut here, mut there, mut web, mut server, address) = two_nodes(fixture)?;
        let announced = TagKeys {
            next: OTHER_KEY,
            present: TagKeys::HAS_CURRENT | TagKeys::HAS_NEXT,
            ..only(KEY)
        };
        let rotated = TagKeys {
            previous: KEY,
            present: TagKeys::HAS_CURRENT | TagKeys::HAS_PREVIOUS,
            ..only(OTHER_KEY)
        };
        let steps = [only(KEY), announced, rotated, only(OTHER_KEY)];
        for pair in steps.windows(2) {
            for (sender, receiver) in [(pair[0], pair[1]), (pair[1], pair[0]), (pair[1], pair[1])] {
                here.change(|state| state.keys = sender)?;
                there.change(|state| state.keys = receiver)?;
                check(&call(&mut web, &mut server, &address), WEB, Verdict::Known);
            }
        }
        // After the rotation the old key is invalid.
        here.change(|state| state.keys = only(KEY))?;
        check(&call(&mut web, &mut server, &address), WEB, Verdict::Forged);
        Ok(())
    });
}

/// SYN cookies leave no room for options: such a connection works, without an identity.
#[test]
fn a_syn_cookie_makes_the_caller_unknown() {
    with_fixture("a_syn_cookie_makes_the_caller_unknown", |fixture| {
        let (network, _here, _there, mut web, mut server, address) = two_nodes(fixture)?;
        network.sysctl("net.ipv4.tcp_syncookies=2")?;
        check(
            &call(&mut web, &mut server, &address),
            Identity::NONE,
            Verdict::Untagged,
        );
        web.begin("exchange")?;
        assert_eq!(server.send("echo")?, "echoed");
        assert_eq!(web.read()?, "exchanged");
        network.sysctl("net.ipv4.tcp_syncookies=1")?;
        check(&call(&mut web, &mut server, &address), WEB, Verdict::Known);
        Ok(())
    });
}

/// Policy changes also apply to open connections; the identity does not change.
#[test]
fn a_change_of_policy_reaches_open_connections() {
    with_fixture("a_change_of_policy_reaches_open_connections", |fixture| {
        let (_network, _here, mut there, mut web, mut server, address) = two_nodes(fixture)?;
        check(&call(&mut web, &mut server, &address), WEB, Verdict::Known);
        there.know(WEB, BANK, IdentityFlags::UNTRUSTED)?;
        let caller = server.ask()?;
        check(&caller, WEB, Verdict::Known);
        assert_eq!(
            (caller.namespace, caller.flags),
            (BANK.a, IdentityFlags::UNTRUSTED.0)
        );
        there.change(|state| _ = state.known.remove(&WEB))?;
        check(&server.ask()?, WEB, Verdict::Foreign);
        Ok(())
    });
}

/// A restarted pod has a new cgroup, which is unknown until the agent adds its entry.
#[test]
fn a_restarted_pod_is_unknown_until_its_new_cgroup_is_known() {
    with_fixture("a_restarted_pod_is_unknown", |fixture| {
        let (network, mut here, _there, mut web, mut server, address) = two_nodes(fixture)?;
        check(&call(&mut web, &mut server, &address), WEB, Verdict::Known);
        drop(web);
        let old = here.unknown_pod("web")?;
        std::fs::remove_dir(&old.cgroup)?;
        std::fs::remove_dir(old.cgroup.parent().expect("a pod's cgroup"))?;
        let new = here.unknown_pod("web")?;
        assert_ne!(new.id, old.id, "cgroups' numbers are not used again");
        let mut web = new.actor(&network)?;
        check(
            &call(&mut web, &mut server, &address),
            Identity::NONE,
            Verdict::Untagged,
        );
        here.change(|state| {
            state.cgroups.remove(&old.id);
            state.cgroups.insert(new.id, WEB);
        })?;
        check(&call(&mut web, &mut server, &address), WEB, Verdict::Known);
        Ok(())
    });
}
