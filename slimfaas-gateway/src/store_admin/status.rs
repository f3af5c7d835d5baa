//! The status of all members of the store, as JSON and as a table.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use slimfaas_store::ClusterStatus;
use slimfaas_store::status::MemberStatus;

const COLUMNS: [&str; 12] = [
    "NAME", "ROLE", "CLUSTER", "TERM", "LOG", "APPLIED", "REQUESTS", "QUEUED", "FREE", "RELEASE",
    "VERSION", "PROBLEMS",
];

/// The output of `slimfaas store status`. `Display` formats it as a table, followed by the
/// problems.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct StoreStatusView {
    /// See [`ClusterStatus::is_healthy`].
    pub healthy: bool,
    members: Vec<StoreMemberView>,
    unreachable: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct StoreMemberView {
    name: String,
    role: String,
    /// Ids are hexadecimal, as JSON numbers have 53 bits. `None` while the files are closed.
    node: Option<String>,
    cluster: Option<String>,
    term: u64,
    log: u64,
    applied: u64,
    requests: u64,
    request_bytes: u64,
    free_bytes: Option<u64>,
    release: String,
    version: u32,
    max_version: u32,
    /// Messages by kind.
    problems: BTreeMap<String, String>,
}

impl StoreStatusView {
    pub(crate) fn of(status: &ClusterStatus) -> Self {
        let mut members: Vec<_> = status.members().map(StoreMemberView::of).collect();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        Self {
            healthy: status.is_healthy(),
            members,
            unreachable: status.silent.clone(),
        }
    }
}

impl StoreMemberView {
    fn of(member: &MemberStatus) -> Self {
        let id = |id: u64| (id != 0).then(|| format!("{id:016x}"));
        let role = match member {
            MemberStatus { node: 0, .. } => "closed",
            MemberStatus { has_log: false, .. } => "empty",
            MemberStatus {
                leader: Some(leader),
                name,
                ..
            } if leader == name => "leader",
            MemberStatus { votes: false, .. } => "learner",
            MemberStatus {
                leader: Some(_), ..
            } => "follower",
            MemberStatus { leader: None, .. } => "leaderless",
        };
        let problems = member
            .problems
            .iter()
            .map(|problem| (problem.kind.as_str().into(), problem.message.clone()));
        Self {
            name: member.name.clone(),
            role: role.to_owned(),
            node: id(member.node),
            cluster: id(member.cluster),
            term: member.last_term,
            log: member.last_log,
            applied: member.applied,
            requests: member.requests,
            request_bytes: member.request_bytes,
            free_bytes: member.free_bytes,
            release: member.release.clone(),
            version: member.version,
            max_version: member.version_max,
            problems: problems.collect(),
        }
    }

    fn cells(&self) -> Vec<String> {
        // Zeros would suggest that closed files are empty.
        let if_open = |text: String| {
            if self.node.is_some() {
                text
            } else {
                "?".to_owned()
            }
        };
        vec![
            self.name.clone(),
            self.role.clone(),
            if_open(self.cluster.clone().unwrap_or_default()),
            if_open(self.term.to_string()),
            if_open(self.log.to_string()),
            if_open(self.applied.to_string()),
            if_open(self.requests.to_string()),
            if_open(format_bytes(self.request_bytes)),
            self.free_bytes.map(format_bytes).unwrap_or_default(),
            self.release.clone(),
            format!("{}/{}", if_open(self.version.to_string()), self.max_version),
            Vec::from_iter(self.problems.keys().map(String::as_str)).join(","),
        ]
    }
}

impl fmt::Display for StoreStatusView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rows = vec![COLUMNS.map(str::to_owned).to_vec()];
        rows.extend(self.members.iter().map(StoreMemberView::cells));
        rows.extend(
            self.unreachable
                .iter()
                .map(|name| vec![name.clone(), "unreachable".to_owned()]),
        );
        let padded = |(column, cell): (usize, &String)| {
            let width = rows
                .iter()
                .filter_map(|row| row.get(column))
                .map(String::len)
                .max()
                .unwrap_or(0);
            format!(
                "{:width$}  ",
                if cell.is_empty() { "-" } else { cell.as_str() }
            )
        };
        for row in &rows {
            writeln!(
                f,
                "{}",
                row.iter()
                    .enumerate()
                    .map(padded)
                    .collect::<String>()
                    .trim_end()
            )?;
        }
        for StoreMemberView { name, problems, .. } in &self.members {
            problems
                .iter()
                .try_for_each(|(kind, message)| writeln!(f, "\n{name} ({kind}): {message}"))?;
        }
        let advice = "no answer: check that it runs, and is reachable on the peer port";
        self.unreachable
            .iter()
            .try_for_each(|name| writeln!(f, "\n{name}: {advice}"))
    }
}

/// Formats a size for people, such as `1.5 MiB`.
pub fn format_bytes(bytes: u64) -> String {
    match [(1_u64 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")]
        .into_iter()
        .find(|(unit, _)| bytes >= *unit)
    {
        Some((unit, name)) => format!("{:.1} {name}", bytes as f64 / unit as f64),
        None => format!("{bytes} B"),
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_store::status::{ProblemKind, StoreProblem};

    use super::*;

    #[test]
    fn shows_closed_and_unreachable_members_with_their_next_step() {
        let member = |name: &str| MemberStatus {
            name: name.to_owned(),
            has_log: true,
            ..MemberStatus::default()
        };
        let me = MemberStatus {
            node: 1,
            cluster: 10,
            leader: Some("a".to_owned()),
            request_bytes: 1536,
            ..member("a")
        };
        let problems = vec![StoreProblem {
            kind: ProblemKind::LogConflict,
            message: "recover it".to_owned(),
        }];
        let peers = vec![MemberStatus {
            problems,
            ..member("b")
        }];
        let view = StoreStatusView::of(&ClusterStatus {
            me,
            peers,
            silent: ["c".to_owned()].into(),
        });
        let expected = "\
NAME  ROLE         CLUSTER           TERM  LOG  APPLIED  REQUESTS  QUEUED   FREE  RELEASE  VERSION  PROBLEMS
a     leader       000000000000000a  0     0    0        0         1.5 KiB  -     -        0/0      -
b     closed       ?                 ?     ?    ?        ?         ?        -     -        ?/0      log_conflict
c     unreachable

b (log_conflict): recover it

c: no answer: check that it runs, and is reachable on the peer port
";
        assert_eq!(view.to_string(), expected);
    }
}
