//! The channels to the gateways of a cluster: a port-forward, or the wishes and the status of a
//! namespace, with the user's own permissions there.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use chrono::{DateTime, Utc};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use slimfaas_api::group::{GroupSummary, MemberOverview, SleepAccepted};
use slimfaas_kube_objects::client::{FORBIDDEN, NOT_FOUND, with_timeout};
use slimfaas_kube_objects::wishes::{
    NOT_EVALUABLE, REJECTED, STATUS, TRUNCATED, UPDATED, VALID_UNTIL, WISHES, outcome_in,
};
use slimfaas_model::scaling::wish::{Wish, WishVerb, is_hold_in_force, subject_key};
use slimfaas_platform::clock;

use super::{CommandChannel, POLL_INTERVAL, SubjectKind, SubjectVerb, described};
use crate::cluster::{RemoteCluster, RemoteError};
use crate::connection::{GatewayOptions, NotFound};
use crate::output::{OutputOptions, note, printable, table};
use crate::remote::subject::GROUP_PREFIX;

/// Maximum wait for the outcome of a wish. It covers the election of a new leader.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(60);

/// Opens a port-forward or, without the admin token, the status of the namespace of `subject`.
pub(super) async fn open(
    options: &GatewayOptions,
    cluster: &RemoteCluster,
    subject: &str,
) -> Result<CommandChannel> {
    let forwarded = match options.forward_port(cluster, "http").await {
        Ok(gateway) if gateway.token.is_some() => return Ok(CommandChannel::Http(gateway)),
        forwarded => forwarded,
    };

    let named = subject.rsplit_once('.').map(|(_, namespace)| namespace);
    let selected = Some(cluster.namespace());
    let candidates = match &forwarded {
        Ok(gateway) if gateway.scope().is_some() => [selected, None],
        // The option may name the gateways' namespace, which this user may not read.
        Err(_) if cluster.selected().is_some() => [selected, named],
        Ok(_) | Err(_) => [named, selected],
    };

    for namespace in candidates.into_iter().flatten() {
        let api = Api::<ConfigMap>::namespaced(cluster.client(), namespace);
        match with_timeout(api.get(STATUS)).await {
            Ok(status) => check_age(&status.data.unwrap_or_default())?,
            Err(error) if matches!(error.code(), Some(FORBIDDEN | NOT_FOUND)) => continue,
            Err(error) => bail!(error.message()),
        }
        let namespace = namespace.to_owned();
        return Ok(CommandChannel::Namespace(NamespaceChannel {
            namespace,
            api,
        }));
    }

    forwarded
        .map(CommandChannel::Http)
        .map_err(|error| match error.downcast_ref() {
            // A tenant may not look for gateways, and depends on the status.
            Some(RemoteError::Api(_) | RemoteError::NoGateway(_)) => error.context(format!(
                "the namespace {} has no ConfigMap {STATUS} that you may read",
                cluster.namespace()
            )),
            _ => error,
        })
}

fn check_age(status: &BTreeMap<String, String>) -> Result<()> {
    let time = |key| status.get(key)?.parse::<DateTime<Utc>>().ok();
    let updated = time(UPDATED).unwrap_or_default();
    ensure!(
        time(VALID_UNTIL).is_some_and(|end| clock::utc() < end),
        "no gateway has updated {STATUS} since {updated}; ask an administrator to run `slimfaas check`"
    );

    note(&format!(
        "Using {STATUS}, which a gateway last updated at {updated}."
    ));
    Ok(())
}

pub(in crate::remote::subject) struct NamespaceChannel {
    namespace: String,
    api: Api<ConfigMap>,
}

impl NamespaceChannel {
    /// Returns the body of the equivalent HTTP route.
    pub(super) async fn send(
        &self,
        verb: SubjectVerb,
        kind: SubjectKind,
        name: &str,
    ) -> Result<Value> {
        let name = name
            .strip_suffix(&format!(".{}", self.namespace))
            .unwrap_or(name);
        let status = self.read_states().await?;

        let found = match kind {
            SubjectKind::Function => self.find_function(&status, name),
            SubjectKind::Group => self.find_group(&status, name),
        };
        let Some((key, state)) = found else {
            bail!(NotFound(format!(
                "{} does not exist in the namespace {}, according to {STATUS}",
                described(name),
                self.namespace
            )));
        };

        let now = clock::utc();
        let (verb, time) = match verb {
            SubjectVerb::Why => return Ok(state),
            SubjectVerb::Wake => (WishVerb::Wake, now),
            SubjectVerb::Hold(secs) => (WishVerb::Hold, now + Duration::from_secs(secs)),
            SubjectVerb::Sleep => (WishVerb::Sleep, now),
        };
        self.write_wish(&key, Wish { verb, time }).await?;
        self.await_outcome(&key).await?;

        Ok(match verb {
            WishVerb::Sleep => json!(SleepAccepted::default()),
            WishVerb::Wake | WishVerb::Hold => Value::Null,
        })
    }

    /// Prints the groups and the functions of the namespace. As with a gateway, the JSON has the
    /// members of the groups among the functions.
    pub(in crate::remote::subject) async fn list(&self, output: &OutputOptions) -> Result<()> {
        let status = self.read_states().await?;
        if status.contains_key(TRUNCATED) {
            note(&format!("{STATUS} has no room for all workloads."));
        }

        let states = NamespaceStates::of(&status);
        let members = states.groups.iter().flat_map(|group| &group.members);
        let workloads: Vec<_> = members.chain(&states.functions).collect();
        output.print(&workloads, || states.table())
    }

    pub(super) async fn groups(&self) -> Result<Vec<String>> {
        let status = self.read(STATUS).await?;
        let groups = NamespaceStates::of(&status).groups.into_iter();
        let names = groups.map(|group| format!("{}.{}", group.name, self.namespace));
        Ok(names.collect())
    }

    /// Returns the key of a function, and its state as a history without a past.
    fn find_function(
        &self,
        status: &BTreeMap<String, String>,
        name: &str,
    ) -> Option<(String, Value)> {
        let key = subject_key(name, None);
        let function: MemberOverview = serde_json::from_str(status.get(&key)?).ok()?;

        let history = json!({
            "Name": name,
            "Namespace": self.namespace,
            "State": function.state,
            "Reason": function.reason,
            "Steps": [[0, function.number_requested, function.number_ready, u8::from(function.failing)]],
            "Entries": [],
        });
        Some((key, history))
    }

    /// Returns the key and the overview of the group with this name, or else with this member.
    fn find_group(&self, status: &BTreeMap<String, String>, name: &str) -> Option<(String, Value)> {
        let (key, group) = status
            .iter()
            .filter_map(|(key, text)| Some((key, serde_json::from_str::<GroupSummary>(text).ok()?)))
            .filter(|(_, group)| {
                group.name == name || group.members.iter().any(|member| member.name == name)
            })
            .max_by_key(|(_, group)| group.name == name)?;

        Some((key.clone(), overview_of(&group, &self.namespace)))
    }

    async fn write_wish(&self, key: &str, mut wish: Wish) -> Result<()> {
        // The leader creates the wishes just after the first status.
        let deadline = clock::now() + OUTCOME_TIMEOUT;
        while matches!(self.api.get_opt(WISHES).await, Ok(None)) && clock::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        // A wake keeps a hold. A new text still makes the leader confirm it.
        let wishes = self.read(WISHES).await?;
        if let Some(present) = wishes.get(key).and_then(|text| Wish::parse(text))
            && (wish.verb, present.verb) == (WishVerb::Wake, WishVerb::Hold)
            && is_hold_in_force(present.time, wish.time)
        {
            wish = present;
            wish.time += Duration::from_millis(1);
        }

        let patch = Patch::Merge(json!({"data": {key: wish.to_string()}}));
        with_timeout(self.api.patch(WISHES, &PatchParams::default(), &patch))
            .await
            .map_err(|error| anyhow!("failed to write the wish: {}", error.message()))?;
        Ok(())
    }

    /// Waits for a status that is newer than the wish. In an `Off` period, the leader replaces a
    /// wake with a hold, so the wish is read again.
    async fn await_outcome(&self, key: &str) -> Result<()> {
        let deadline = clock::now() + OUTCOME_TIMEOUT;
        while clock::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            let wishes = self.read(WISHES).await?;
            let wish = wishes.get(key).context("the wish was removed")?;

            if let Some(outcome) = outcome_in(&self.read(STATUS).await?, key, wish) {
                return match outcome.strip_prefix(REJECTED) {
                    Some(reason) => Err(anyhow!(printable(reason))),
                    None => Ok(()),
                };
            }
        }
        bail!("no gateway has answered the wish; ask an administrator to run `slimfaas check`")
    }

    /// Reads the status, and fails if it lacks the states.
    async fn read_states(&self) -> Result<BTreeMap<String, String>> {
        let status = self.read(STATUS).await?;
        if let Some(cause) = status.get(NOT_EVALUABLE) {
            bail!(
                "the namespace is not evaluable, and stays awake: {}",
                printable(cause)
            );
        }
        Ok(status)
    }

    async fn read(&self, name: &str) -> Result<BTreeMap<String, String>> {
        let object = with_timeout(self.api.get(name))
            .await
            .map_err(|error| anyhow!("failed to read {name}: {}", error.message()))?;
        Ok(object.data.unwrap_or_default())
    }
}

/// Adds the fields that a group's overview requires to its summary.
fn overview_of(group: &GroupSummary, namespace: &str) -> Value {
    let mut overview = json!(group);
    overview["Namespace"] = json!(namespace);
    overview["Awaited"] = json!(group.awaited);
    overview["RelayedConnections"] = json!(0);
    overview
}

/// The groups in the status of a namespace, and the functions outside of them.
struct NamespaceStates {
    groups: Vec<GroupSummary>,
    functions: Vec<MemberOverview>,
}

impl NamespaceStates {
    fn of(status: &BTreeMap<String, String>) -> Self {
        let mut groups = Vec::new();
        let mut functions = Vec::new();
        for text in status.values() {
            if let Ok(group) = serde_json::from_str(text) {
                groups.push(group);
            } else if let Ok(function) = serde_json::from_str(text) {
                functions.push(function);
            }
        }
        Self { groups, functions }
    }

    fn table(&self) -> String {
        let groups = self.groups.iter().map(|group| {
            let members = group.members.iter();
            let ready = members.filter(|member| member.number_ready > 0).count();
            [
                format!("{GROUP_PREFIX}{}", group.name),
                group.state.to_string(),
                format!("{ready}/{}", group.members.len()),
                group.reason.clone(),
            ]
        });
        let functions = self.functions.iter().map(|function| {
            [
                function.name.clone(),
                function.state.to_string(),
                format!("{}/{}", function.number_ready, function.number_requested),
                function.reason.clone(),
            ]
        });
        table(
            ["NAME", "STATE", "READY", "REASON"],
            groups.chain(functions),
        )
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_api::group::GroupOverview;

    use super::*;

    #[test]
    fn a_status_tells_a_stop_from_its_delay() {
        for (awaited, expected) in [(json!(["web"]), "Stopping"), (json!([]), "Waiting to stop")] {
            let stored = json!({
                "Name": "shop", "Phase": "Stopping", "State": "Awake", "Reason": "Not in use.",
                "Awaited": awaited, "Members": [], "Advice": [],
            });
            let summary: GroupSummary = serde_json::from_value(stored).unwrap();

            let group: GroupOverview =
                serde_json::from_value(overview_of(&summary, "staging")).unwrap();

            assert_eq!(group.state_label(), expected);
        }
    }

    #[test]
    fn lists_the_groups_and_the_functions_of_a_status() {
        let workload = |name| {
            json!({
                "Name": name, "State": "Awake", "Reason": "In use.",
                "NumberReady": 1, "NumberRequested": 2, "Failing": false,
            })
        };
        let group = json!({
            "Name": "shop", "Phase": "Awake", "State": "Awake", "Reason": "Held awake.",
            "Members": [workload("web")], "Advice": [],
        });
        let status = BTreeMap::from([
            ("function.orders".to_owned(), workload("orders").to_string()),
            ("group.shop".to_owned(), group.to_string()),
            (UPDATED.to_owned(), "2027-01-01T00:00:00Z".to_owned()),
        ]);

        let expected = "\
NAME         STATE   READY   REASON
group/shop   Awake   1/1     Held awake.
orders       Awake   1/2     In use.
";
        assert_eq!(NamespaceStates::of(&status).table(), expected);
    }
}
