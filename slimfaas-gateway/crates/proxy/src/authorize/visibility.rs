//! Decides whether a caller may call a function's path: for calls, callbacks, events and jobs.
//! Pure.

use std::sync::Arc;

use slimfaas_config::annotations::caller_name;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::path::RequestPath;
use slimfaas_model::access::visibility::{ALL_WORKLOADS, Trust, Visibility};
use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_registry::view::Function;

use crate::rejection::{Rejection, Untrusted};

/// The visibility of a function's path; private if the path is ambiguous.
pub fn of_path(spec: &FunctionSpec, path: &RequestPath<'_>) -> Visibility {
    of_path_or(spec, path, spec.default_visibility)
}

/// The visibility of an event for `path`. A subscription's visibility overrides the function's
/// default, but not its path rules, since the publisher chooses the path.
pub(crate) fn of_event(
    spec: &FunctionSpec,
    subscription: Visibility,
    path: &RequestPath<'_>,
) -> Visibility {
    match subscription {
        Visibility::Private => Visibility::Private,
        Visibility::Public => of_path_or(spec, path, Visibility::Public),
    }
}

/// The first matching rule decides. Private rules match if they may cover the path, public ones
/// only if they certainly do.
fn of_path_or(spec: &FunctionSpec, path: &RequestPath<'_>, default: Visibility) -> Visibility {
    for rule in &spec.path_rules {
        let covers_path = match rule.visibility {
            Visibility::Private => path.may_be_below(&rule.prefix),
            Visibility::Public => path.is_below(&rule.prefix),
        };
        if covers_path {
            return rule.visibility;
        }
    }
    default
}

/// Returns whether `caller` counts as internal to `function`.
pub fn is_internal(caller: &Caller, function: &FunctionId, spec: &FunctionSpec) -> bool {
    match caller {
        Caller::Outside | Caller::Page | Caller::Gateway => false,
        Caller::Operator => true,
        Caller::Job { job } => job.namespace == function.namespace && !is_excluded(job, spec),
        Caller::Pod { workload, trust } => {
            workload.namespace == function.namespace
                && *trust == Trust::Trusted
                && !is_excluded(workload, spec)
        }
    }
}

/// Returns whether a function excludes a workload or a job of its own namespace.
pub(super) fn is_excluded(caller: &FunctionId, spec: &FunctionSpec) -> bool {
    if spec.excluded_callers.is_empty() {
        return false;
    }

    let name = caller_name(&caller.name);
    spec.excluded_callers.contains(&*name) || spec.excluded_callers.contains(ALL_WORKLOADS)
}

/// Returns whether `caller` counts as internal to a job in `namespace`. Jobs cannot exclude
/// callers.
pub fn is_inside(caller: &Caller, namespace: &str) -> bool {
    match caller {
        Caller::Outside | Caller::Page | Caller::Gateway => false,
        Caller::Operator => true,
        Caller::Job { job } => &*job.namespace == namespace,
        Caller::Pod { workload, trust } => {
            &*workload.namespace == namespace && *trust == Trust::Trusted
        }
    }
}

/// Returns whether `caller` is a pod of `function` itself.
fn is_replica(caller: &Caller, function: &FunctionId) -> bool {
    matches!(caller, Caller::Pod { workload, .. } if workload == function)
}

/// Returns whether `caller` may report the outcome of the function's queued requests. A report that
/// `is_forwarded` by another workload may come from any client of an undeclared proxy.
pub(crate) fn may_report(
    caller: &Caller,
    is_forwarded: bool,
    function: &FunctionId,
    spec: &FunctionSpec,
) -> bool {
    if is_replica(caller, function) || *caller == Caller::Operator {
        return true;
    }
    !is_forwarded && is_internal(caller, function, spec)
}

/// Returns whether `caller` may use a path or an event of this visibility.
pub(super) fn allows(
    visibility: Visibility,
    caller: &Caller,
    function: &FunctionId,
    spec: &FunctionSpec,
) -> bool {
    visibility == Visibility::Public || is_internal(caller, function, spec)
}

/// Checks that the caller may call the function's private paths.
///
/// # Errors
///
/// Rejects cross-site pages as untrusted. Other denied callers get the same rejection as for an
/// unknown function.
pub fn authorize_private(
    caller: &Caller,
    function: Option<Arc<Function>>,
) -> Result<Arc<Function>, Rejection> {
    if *caller == Caller::Page {
        return Err(Untrusted::Origin.into());
    }
    match function {
        Some(function) if is_internal(caller, &function.id, &function.spec) => Ok(function),
        _ => Err(Rejection::NotFound),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use slimfaas_model::access::path::PathPrefix;
    use slimfaas_model::access::visibility::PathRule;

    use super::*;

    fn spec(default: Visibility, rules: &[(Visibility, &str)]) -> FunctionSpec {
        let rule = |(visibility, prefix): &(Visibility, &str)| PathRule {
            prefix: PathPrefix::new(prefix),
            visibility: *visibility,
        };
        let path_rules = rules.iter().map(rule).collect();
        FunctionSpec {
            default_visibility: default,
            path_rules,
            ..FunctionSpec::default()
        }
    }

    #[track_caller]
    fn check(spec: &FunctionSpec, path: &str, expected: Visibility) {
        assert_eq!(of_path(spec, &RequestPath::new(path)), expected, "{path}");
    }

    #[test]
    fn the_first_matching_rule_decides() {
        use Visibility::{Private, Public};
        let admin = spec(Public, &[(Public, "/admin/open"), (Private, "/admin")]);
        for (path, expected) in [
            ("/", Public),
            ("/administrator", Private),
            ("/admin", Private),
            ("/admin/", Private),
            ("/admin/open", Public),
            ("/admin/open/door", Public),
            ("/admin/opened", Private),
            ("/admin/open/../secret", Private),
            ("/admin/open/%2e%2e/secret", Private),
            ("/admin/open%2f..%2fsecret", Private),
        ] {
            check(&admin, path, expected);
        }

        let closed = spec(Private, &[(Public, "/health")]);
        for (path, expected) in [
            ("/health", Public),
            ("/health/live", Public),
            ("/", Private),
            ("/health/../x", Private),
        ] {
            check(&closed, path, expected);
        }

        // On a server that distinguishes case, this is another path than the public one.
        check(&closed, "/HEALTH", Private);
        check(&admin, "/ADMIN", Private);

        // Ambiguous paths are private wherever anything is.
        for path in ["/%zz", "/x/../y", "//x/y"] {
            check(&admin, path, Private);
            check(&closed, path, Private);
            check(&spec(Public, &[]), path, Public);
            check(&spec(Public, &[(Public, "/x")]), path, Public);
        }
    }

    #[test]
    fn a_subscription_overrides_the_default_but_not_private_paths() {
        use Visibility::{Private, Public};
        let closed = spec(Private, &[(Private, "/admin"), (Public, "/open")]);
        for (subscription, path, expected) in [
            (Public, "/", Public),
            (Public, "/reload", Public),
            (Public, "/admin", Private),
            (Public, "/x/..%2fADMIN", Private),
            (Public, "/%zz", Private),
            (Private, "/", Private),
            (Private, "/open", Private),
        ] {
            assert_eq!(
                of_event(&closed, subscription, &RequestPath::new(path)),
                expected,
                "{subscription:?} {path}"
            );
        }

        assert_eq!(
            of_event(&spec(Private, &[]), Public, &RequestPath::new("/x/../y")),
            Public
        );
    }

    #[test]
    fn internal_callers_are_of_the_same_namespace_and_not_excluded() {
        let function = FunctionId::new("shop", "orders");
        let mut spec = FunctionSpec::default();
        spec.excluded_callers.insert("tracker".to_owned());
        let pod = |namespace: &str, name: &str, trust| Caller::Pod {
            workload: FunctionId::new(namespace, name),
            trust,
        };

        for (caller, expected) in [
            (Caller::Outside, false),
            (Caller::Page, false),
            (Caller::Gateway, false),
            (Caller::Operator, true),
            (pod("shop", "web", Trust::Trusted), true),
            (pod("shop", "web", Trust::Untrusted), false),
            (pod("shop", "tracker", Trust::Trusted), false),
            (pod("bank", "web", Trust::Trusted), false),
            (
                Caller::Job {
                    job: FunctionId::new("shop", "nightly"),
                },
                true,
            ),
            (
                Caller::Job {
                    job: FunctionId::new("shop", "tracker"),
                },
                false,
            ),
            (
                Caller::Job {
                    job: FunctionId::new("bank", "nightly"),
                },
                false,
            ),
        ] {
            assert_eq!(
                is_internal(&caller, &function, &spec),
                expected,
                "{caller:?}"
            );
            assert_eq!(
                allows(Visibility::Private, &caller, &function, &spec),
                expected
            );
            assert!(allows(Visibility::Public, &caller, &function, &spec));
        }
    }

    #[test]
    fn a_gateways_pod_is_external_to_jobs() {
        assert!(!is_inside(&Caller::Gateway, "shop"));
        assert!(is_inside(&Caller::Operator, "shop"));
    }

    /// A model of how a server resolves a request's path to a file. Each step is the behavior of
    /// some real server.
    struct ServerModel {
        decodes_before: usize,
        reads_host: bool,
        splits_at_backslash: bool,
        cuts_parameters: bool,
        keeps_empty: bool,
        decodes_after: usize,
    }

    impl ServerModel {
        fn all() -> impl Iterator<Item = Self> {
            (0..9 * 16).map(|number| Self {
                decodes_before: number % 3,
                decodes_after: number / 3 % 3,
                reads_host: (number / 9) & 1 > 0,
                splits_at_backslash: (number / 9) & 2 > 0,
                cuts_parameters: (number / 9) & 4 > 0,
                keeps_empty: (number / 9) & 8 > 0,
            })
        }

        fn file(&self, path: &str) -> String {
            let mut path = (0..self.decodes_before).fold(path.to_owned(), |path, _| decoded(&path));
            if self.reads_host && path.starts_with("//") {
                path = path[2..].split_once('/').unwrap_or_default().1.to_owned();
            }

            let mut names = Vec::new();
            for segment in path.split(|c| c == '/' || self.splits_at_backslash && c == '\\') {
                let name = match segment.split_once(';') {
                    Some((name, _parameters)) if self.cuts_parameters => name,
                    _ => segment,
                };
                match name {
                    "" if !self.keeps_empty => {}
                    "." => {}
                    ".." => drop(names.pop()),
                    name => names.push(name),
                }
            }

            let path = (0..self.decodes_after).fold(names.join("/"), |path, _| decoded(&path));
            // As file systems do.
            let mut names = Vec::new();
            for name in path.split('/') {
                match name {
                    "" | "." => {}
                    ".." => drop(names.pop()),
                    name => names.push(name),
                }
            }
            format!("/{}", names.join("/"))
        }
    }

    /// The visibility of a file by its exact name.
    fn of_file(spec: &FunctionSpec, file: &str) -> Visibility {
        let covers = |rule: &&PathRule| match rule.visibility {
            Visibility::Private => file.starts_with(&rule.prefix.to_string()),
            Visibility::Public => format!("{file}/").starts_with(&format!("{}/", rule.prefix)),
        };
        spec.path_rules
            .iter()
            .find(covers)
            .map_or(spec.default_visibility, |rule| rule.visibility)
    }

    /// Decodes once; keeps invalid encodings.
    fn decoded(text: &str) -> String {
        let mut parts = text.split('%');
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |before, part| {
            let byte = part
                .get(..2)
                .and_then(|digits| u8::from_str_radix(digits, 16).ok());
            byte.map_or_else(
                || format!("{before}%{part}"),
                |byte| format!("{before}{}{}", char::from(byte), &part[2..]),
            )
        })
    }

    fn odd_path() -> impl Strategy<Value = String> {
        let pieces = "/ / / / // \\ %2f %5C %252F .. .. %2e%2E .%2e %252e. . %2e ; ;v=1 %3b \
            admin admin %61dmin adm%2569n open open o%70en x";
        let pieces = prop::collection::vec(
            prop::sample::select(pieces.split(' ').collect::<Vec<_>>()),
            0..12,
        );
        pieces.prop_map(|pieces| format!("/{}", pieces.concat()))
    }

    proptest! {
        #[test]
        fn no_server_finds_a_private_file_behind_a_public_path(path in odd_path()) {
            use Visibility::{Private, Public};
            for spec in [
                spec(Public, &[(Private, "/admin")]),
                spec(Public, &[(Private, "/admin/")]),
                spec(Private, &[(Public, "/open")]),
                spec(Public, &[(Public, "/admin/open"), (Private, "/admin")]),
                spec(Private, &[(Private, "/open/admin"), (Public, "/open")]),
            ] {
                if of_path(&spec, &RequestPath::new(&path)) == Public {
                    for server in ServerModel::all() {
                        let file = server.file(&path);
                        prop_assert_eq!(of_file(&spec, &file), Public, "{} is {}", path, file);
                    }
                }
            }
        }

        #[test]
        fn a_path_that_does_not_climb_stays_below_its_root(path in odd_path()) {
            let path = format!("/function/f{path}");
            let climbs = slimfaas_model::access::path::climbs_above(2, &path);
            if slimfaas_model::access::path::is_plain(&path) || !climbs {
                for server in ServerModel::all() {
                    let file = server.file(&path);
                    prop_assert!(file.starts_with("/function/f"), "{} is {}", path, file);
                }
            }
        }

        #[test]
        fn the_rest_of_a_plain_path_is_plain(
            path in odd_path(),
            at in any::<prop::sample::Index>(),
        ) {
            if slimfaas_model::access::path::is_plain(&path) {
                let slashes: Vec<usize> = path.match_indices('/').map(|(index, _)| index).collect();
                let rest = &path[*at.get(&slashes)..];
                prop_assert_eq!(RequestPath::new(rest), RequestPath::plain(rest));
            }
        }

        #[test]
        fn a_plain_path_below_a_public_prefix_is_public(tail in "(/[a-z0-9_-]{1,8}){0,4}") {
            let opened = spec(Visibility::Private, &[(Visibility::Public, "/open")]);
            let path = format!("/open{tail}");
            prop_assert_eq!(of_path(&opened, &RequestPath::new(&path)), Visibility::Public);
        }
    }
}
