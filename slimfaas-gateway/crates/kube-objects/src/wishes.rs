//! The ConfigMaps in which the users of a namespace state their wishes, and read the status. Pure.
//!
//! They are apart from the records, so that RBAC can grant each by its name, without the permission
//! to rewrite replicas.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::ConfigMap;
use slimfaas_model::scaling::wish::{Wish, WishVerb};

use crate::object::{NAME_MAX, Uid};

/// Name of the ConfigMap that users write. It has a [`Wish`] for each group or function.
pub const WISHES: &str = "slimfaas-wishes";

/// Name of the ConfigMap that the leader writes. It has a state for each group or function.
pub const STATUS: &str = "slimfaas-status";

/// Key of the status with the time of its last write.
pub const UPDATED: &str = "updated";

/// Key of the status with the time before which a running leader writes it again.
pub const VALID_UNTIL: &str = "validUntil";

/// Key of the status with the cause and the remedy, while the namespace exceeds its budget.
pub const NOT_EVALUABLE: &str = "notEvaluable";

/// Key of the status while it has no room for all states.
pub const TRUNCATED: &str = "truncated";

/// Key of the status with the savings of the namespace, as of its last write.
pub const REPORT: &str = "report";

/// Prefix of the keys of the status whose value is `WISH: OUTCOME`.
pub const OUTCOME_PREFIX: &str = "wish.";

/// Start of the outcome of a wish that has no effect. The reason follows.
pub const REJECTED: &str = "rejected: ";

/// Maximum number of holds that count in a namespace, and of other wishes. A hold has a later time
/// than a wake, so holds would displace all wakes from a common limit.
const WISHES_MAX: usize = 100;

/// Length at which a wish is truncated, in bytes. Valid ones are shorter.
const WISH_BYTES_MAX: usize = 64;

/// The wishes of one namespace.
#[derive(Clone, Debug)]
pub struct NamespaceWishes {
    /// UID of the ConfigMap.
    pub uid: Uid,
    /// Namespace of the ConfigMap, and of the subjects of its wishes.
    pub namespace: Arc<str>,
    /// The text of each wish, which may be invalid.
    pub by_key: BTreeMap<String, String>,
}

impl NamespaceWishes {
    /// Reads the wishes with the latest times, so that old ones never need to be removed.
    pub fn of(object: ConfigMap) -> Option<Self> {
        let mut wishes = Vec::new();
        for (key, text) in object.data.unwrap_or_default() {
            if OUTCOME_PREFIX.len() + key.len() <= NAME_MAX {
                let end = text.floor_char_boundary(WISH_BYTES_MAX);
                wishes.push((key, text[..end].to_owned()));
            }
        }
        wishes.sort_by_cached_key(|(_, text)| Reverse(Wish::parse(text).map(|wish| wish.time)));

        let (holds, others): (Vec<_>, Vec<_>) = wishes
            .into_iter()
            .partition(|(_, text)| parse_hold(text).is_some());
        let mut by_key: BTreeMap<_, _> = holds.into_iter().take(WISHES_MAX).collect();
        by_key.extend(others.into_iter().take(WISHES_MAX));

        Some(Self {
            uid: object.metadata.uid?.into(),
            namespace: object.metadata.namespace?.into(),
            by_key,
        })
    }

    /// Returns whether a hold with this `key` would count without displacing one that ends after
    /// `now`, in Unix seconds.
    pub fn has_room_for(&self, key: &str, now: i64) -> bool {
        let holds = self.by_key.values().filter_map(|text| parse_hold(text));
        let pending = holds.filter(|hold| hold.time.timestamp() > now).count();
        pending < WISHES_MAX || self.hold(key).is_some()
    }

    /// Returns the wish with this `key`, if it is a hold.
    pub fn hold(&self, key: &str) -> Option<Wish> {
        parse_hold(self.by_key.get(key)?)
    }
}

fn parse_hold(text: &str) -> Option<Wish> {
    Wish::parse(text).filter(|wish| wish.verb == WishVerb::Hold)
}

/// Returns the outcome of a wish in the data of a `status`, or `None` if the status is older.
pub fn outcome_in<'a>(
    status: &'a BTreeMap<String, String>,
    key: &str,
    wish: &str,
) -> Option<&'a str> {
    let entry = status.get(&format!("{OUTCOME_PREFIX}{key}"))?;
    entry.strip_prefix(wish)?.strip_prefix(": ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::decoded;

    #[test]
    fn at_the_limit_a_hold_can_be_changed_but_not_added() {
        let data: BTreeMap<_, _> = (0..WISHES_MAX)
            .map(|number| {
                (
                    format!("group.{number}"),
                    "awake until 1970-01-01T00:01:00Z",
                )
            })
            .collect();
        let object = json!({"metadata": {"namespace": "shop", "uid": "u"}, "data": data});
        let wishes = NamespaceWishes::of(decoded(&object)).unwrap();

        assert!(wishes.has_room_for("group.0", 59));
        assert!(!wishes.has_room_for("group.new", 59));
        assert!(wishes.has_room_for("group.new", 60));
    }

    #[test]
    fn holds_do_not_crowd_out_a_wake() {
        let mut data = json!({"group.shop": "wake at 2027-01-01T00:00:00Z"});
        for number in 0..=WISHES_MAX {
            data[format!("group.{number}")] = json!("awake until 2027-01-04T18:00:00Z");
        }
        let object = json!({"metadata": {"namespace": "shop", "uid": "u"}, "data": data});

        let wishes = NamespaceWishes::of(decoded(&object)).unwrap();

        assert_eq!(wishes.by_key.len(), WISHES_MAX + 1);
        assert!(wishes.by_key.contains_key("group.shop"));
        assert!(!wishes.has_room_for("group.shop", 0));
    }

    #[test]
    fn old_and_invalid_wishes_do_not_crowd_out_a_hold() {
        let mut data = json!({"group.shop": "awake until 2027-01-04T18:00:00Z"});
        for number in 0..WISHES_MAX - 10 {
            data[format!("function.{number}")] = json!("wake at 2027-01-01T00:00:00Z");
            data[format!("a{number}")] = json!("€".repeat(100));
        }
        let object = json!({"metadata": {"namespace": "shop", "uid": "u"}, "data": data});

        let wishes = NamespaceWishes::of(decoded(&object)).unwrap();

        assert_eq!(wishes.by_key.len(), WISHES_MAX + 1);
        assert!(wishes.by_key["a0"].len() <= WISH_BYTES_MAX);
        assert!(wishes.hold("group.shop").is_some());
        assert!(wishes.hold("function.0").is_none());
    }
}
